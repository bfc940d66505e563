"""Two variables switch jobguard on in a project that never names it."""

import os
import random
import re
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import celery
import pytest
from celery import Celery
from redbeat import RedBeatSchedulerEntry

from jobguard import observe, schedules
from jobguard.celery.worker.unmarked_beats import _ARRIVALS_KEPT
from jobguard.observe.health.concern import Concern
from jobguard.observe.reader import Reader
from jobguard.operate.audited import Actor
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.worker import Arrival, Arrivals, OtherBeats
from jobguard.system import beat_pulse
from tests.celery.kept_scheduler.conftest import Project
from tests.celery.setups.table import CELERYS, packages_of
from tests.harness import redis_broker
from tests.harness.celery_version import SPAWNED
from tests.harness.workers import PATIENCE_S, CeleryProcess, until

Make = Callable[..., Project]


def test_no_project_of_these_tests_names_jobguard() -> None:
    sources = list(Path(__file__).with_name("projects").glob("*.py"))
    assert len(sources) == 5
    assert [each.name for each in sources if "jobguard" in each.read_text().lower()] == []


def candidates(project: Project) -> int:
    return len(project.client.prefix(project.bench.keys.prefix("elections", "beat")).kvs)


def kill_leaders_in_turn(project: Project, start: Callable[[], CeleryProcess]) -> None:
    processes = [start()]
    project.wait_for_runs("work")
    for _ in range(2):
        processes.append(start())
        until(lambda: candidates(project) == 2, "a second beat stands by")
        processes.pop(0).kill()
        until(lambda: "this beat leads" in processes[0].log, "the other beat leads")
        project.wait_for_runs("work", 2)


def doctor(project: Project) -> tuple[int, str]:
    """Return the doctor's exit code and output. It waits only a second for workers, which may be late."""

    def ask() -> tuple[int, str] | None:
        code, said = project.command("doctor")
        print(said)
        return None if re.search(r"no worker (that )?answers", said) else (code, said)

    return until(ask, "the workers answer the doctor")


def assert_each_planned_run_started_once(project: Project) -> None:
    code, said = doctor(project)
    assert code == 0, said
    assert "pass  install" in said, said
    schedules.pause(project.client, "work", actor=Actor(by="test", via="cli", reason="to count"))
    until(lambda: not project.beats.opened(), "all runs have ended")
    verdicts = [each for each in project.verdicts("work") if "paused" not in each.reason]
    assert {each.verdict for each in verdicts} == {Verdict.RAN}
    assert {b.nominal - a.nominal for a, b in pairwise(verdicts)} == {timedelta(seconds=1)}
    assert len(project.bodies("work")) == len(verdicts)


@pytest.mark.slow
def test_a_plain_app_survives_the_death_of_each_beat(project: Make) -> None:
    shop = project("plain")
    shop.worker()
    kill_leaders_in_turn(shop, shop.beat)
    assert_each_planned_run_started_once(shop)
    assert not list(shop.bench.directory.glob("stock-schedule*"))


@pytest.mark.slow
def test_django_celery_beat_survives_the_death_of_each_beat_and_its_row_stays_true(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('work', every=1)")
    shop.worker()
    kill_leaders_in_turn(shop, shop.beat)
    assert_each_planned_run_started_once(shop)
    last = [each for each in shop.verdicts("work") if each.verdict is Verdict.RAN][-1]
    # If a beat dies between planning a run and sending it, the row does not count that run.
    resent = sum(log.read_text().count("sent again") for log in shop.bench.directory.glob("beat*.log"))
    true = [[len(shop.bodies("work")) - uncounted, str(last.nominal)] for uncounted in range(resent + 1)]
    ask = "row('work').values_list('total_run_count', 'last_run_at').get()"
    until(lambda: shop.django(ask) in true, f"the row says {true}")


@pytest.mark.slow
def test_a_custom_scheduler_survives_the_death_of_each_beat(project: Make) -> None:
    shop = project("own_scheduler")
    shop.sql("INSERT INTO jobs (name) VALUES ('work')")
    shop.worker()
    kill_leaders_in_turn(shop, shop.beat)
    assert_each_planned_run_started_once(shop)
    tickets = {each["ticket"] for each in shop.journal("ticket")}
    assert {each["id"] for each in shop.bodies("work")} <= tickets


@pytest.mark.slow
def test_workers_with_an_embedded_beat_survive_the_death_of_each(project: Make) -> None:
    shop = project("plain")
    shop.worker()  # it runs the bodies, because a body that dies with its worker is rightly lost
    kill_leaders_in_turn(shop, lambda: shop.worker("-B", "-Q", "other"))
    assert_each_planned_run_started_once(shop)


@pytest.mark.slow
def test_a_rolling_deploy_of_workers_with_embedded_beats_loses_no_run(project: Make) -> None:
    shop = project("with_django")
    shop.django("add('work', every=1)")
    workers = [shop.worker("-B")]
    shop.wait_for_runs("work")
    for _ in range(2):
        workers.append(shop.worker("-B"))
        until(lambda: candidates(shop) == 2, "a second beat stands by")
        assert workers.pop(0).stop() == 0
        assert candidates(shop) == 1  # it has resigned, and no lease had to expire
        shop.wait_for_runs("work", 2)
    code, said = shop.command("health")
    assert (code, said.partition(",")[0]) == (0, "leader")
    assert_each_planned_run_started_once(shop)


@pytest.mark.slow
def test_the_embedded_beat_ends_with_its_killed_worker(
    project: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = project("plain")
    monkeypatch.setattr("tempfile.tempdir", str(shop.bench.directory))
    worker = shop.worker("-B")
    (beat,) = until(lambda: beat_pulse.beats(shop.bench.namespace), "the beat runs")
    try:
        worker.kill()
        until(lambda: not beat_pulse.beats(shop.bench.namespace), "the beat has ended")
    finally:
        with suppress(ProcessLookupError):
            os.kill(beat.pid, signal.SIGKILL)


@pytest.mark.slow
def test_the_setting_works_like_the_variable(project: Make) -> None:
    shop = project("plain", JOBGUARD_ENABLED="", TEST_SETTINGS={"jobguard_enabled": True})
    shop.worker()
    shop.beat()
    shop.wait_for_runs("work")


@pytest.mark.slow
def test_spawned_pool_processes_guard_their_tasks(project: Make) -> None:
    shop = project("plain", TEST_SPAWN="1", **SPAWNED)
    shop.worker()
    shop.beat()
    shop.wait_for_runs("work")


@pytest.mark.slow
@pytest.mark.parametrize(
    "scheduler", ["celery.beat:Scheduler", "tests.celery.kept_scheduler.projects.plain:Kept"]
)
def test_a_beat_that_gevent_has_patched_resigns_at_sigterm(project: Make, scheduler: str) -> None:
    # With another PYTHONPATH it gets a fresh interpreter, which gevent can patch.
    shop = project("plain", TEST_GEVENT="1", PYTHONPATH=str(Path(__file__).parents[3]))
    beat = shop.leading_beat(CELERY_BEAT_SCHEDULER=scheduler)
    assert beat.stop() == 0, beat.log
    assert candidates(shop) == 0


@pytest.mark.slow
def test_under_gevent_sigterm_waits_until_the_running_greenlet_yields(project: Make) -> None:
    """That greenlet may hold a lock of gevent's own, which would block all others forever."""
    shop = project("plain", TEST_GEVENT="1", PYTHONPATH=str(Path(__file__).parents[3]))
    beat = shop.beat(CELERY_BEAT_SCHEDULER="tests.celery.kept_scheduler.projects.plain:Signalled")
    assert beat.process.wait(PATIENCE_S) == 0, beat.log
    assert "the code that the signal has interrupted continues" in beat.log


@pytest.mark.slow
def test_a_project_that_has_not_opted_in_is_untouched(project: Make) -> None:
    on = {"jobguard_enabled": True}
    shop = project("plain", JOBGUARD_ENABLED="0", JOBGUARD_NO_SUCH_SETTING="1", TEST_SETTINGS=on)
    processes = [shop.worker(), shop.beat()]
    until(lambda: shop.bodies("work"), "Celery's own beat has sent the job")
    assert not shop.client.prefix(shop.bench.keys.prefix()).kvs
    assert all("jobguard:" not in each.log for each in processes)


@pytest.mark.slow
def test_a_worker_and_a_beat_warn_of_a_typo_that_leaves_jobguard_off(project: Make) -> None:
    shop = project("plain", JOBGUARD_ENABLED="", TEST_SETTINGS={"jobguard_enable": True})
    processes = [shop.worker(), shop.beat()]
    warning = "unknown setting jobguard_enable; did you mean jobguard_enabled?"
    until(lambda: all(warning in each.log for each in processes), "both have warned")
    until(lambda: shop.bodies("work"), "Celery's own beat has sent the job")


@pytest.mark.slow
def test_a_switch_that_is_neither_on_nor_off_stops_the_start(project: Make) -> None:
    beat = project("plain", JOBGUARD_ENABLED="ture").beat()
    assert beat.process.wait(60) == 1
    assert "JOBGUARD_ENABLED = 'ture' cannot be used: 1 or 0 is needed" in beat.log
    assert "Traceback" not in beat.log


@pytest.mark.slow
def test_redbeat_is_replaced_and_its_run_time_entries_are_named_until_they_are_imported(
    project: Make, redis_url: str
) -> None:
    shop = project("plain", TEST_SETTINGS={"beat_scheduler": "redbeat.RedBeatScheduler"})
    app = Celery(broker=redis_url, set_as_current=False)
    app.conf.redbeat_redis_url = redis_url
    every = celery.schedules.schedule(1.0, app=app)
    RedBeatSchedulerEntry("made", "shop.work", every, args=["made"], app=app).save()
    RedBeatSchedulerEntry("off", "shop.work", every, args=["off"], enabled=False, app=app).save()
    shop.worker()
    beat, _ = shop.leading_beat(), shop.beat()
    until(lambda: candidates(shop) == 2, "the second beat stands by, and waits for no lock of redbeat")
    shop.wait_for_runs("work")

    assert until(lambda: shop.concern("not sent"), "status names it").headline == "No beat sends made"
    assert observe.status(shop.client).state == "trouble"
    until(lambda: "schedules import redbeat" in beat.log, "the log says what to do")
    assert "Traceback" not in beat.log
    assert shop.command("doctor")[0] == 1

    assert shop.command("schedules", "import", "redbeat", "--yes")[0] == 0
    shop.wait_for_runs("made")
    until(lambda: not shop.concern("not sent"), "status is content")


@pytest.mark.slow
def test_doctor_recognises_a_scheduler_and_a_module_that_only_variables_name(project: Make) -> None:
    shop = project("plain", JOBGUARD_ENABLED="0", CELERY_BEAT_SCHEDULER="jobguard")
    shop.worker(JOBGUARD_ENABLED="1")
    shop.leading_beat()
    code, said = doctor(shop)
    assert code == 0, said
    assert "on in all workers that reply" in said


@pytest.mark.release
def test_of_random_calls_and_a_beat_of_the_oldest_celery_only_the_beat_is_reported(project: Make) -> None:
    shop = project("plain", PYTHONPATH=str(packages_of(min(CELERYS))))
    shop.leading_beat()
    shop.worker("-c", "2")
    shop.worker("-c", "2")
    key = shop.bench.keys.arrivals("work")
    compared: list[Arrival] = []

    def sent_twice() -> Concern | None:
        # Workers leave a full record alone for ten minutes. Empty it, so that they compare the later calls.
        record = first_readable([shop.client.get(key)], Arrivals)
        if record and len(record.latest) == _ARRIVALS_KEPT and not record.beats:
            compared.extend(record.latest)
            shop.client.delete(key)
        return shop.concern("sent twice")

    chance = random.Random(1)
    with Celery("site", broker=shop.bench.broker, set_as_current=False) as site:
        for a_second in [10] * 30 + [1] * 3:
            for _ in range(10):
                site.signature("shop.work").delay("work")
                time.sleep(chance.expovariate(a_second))
            assert not sent_twice()
    assert compared, "the calls were compared with the schedule"
    forgotten = shop.beat(JOBGUARD_ENABLED="0")
    concern = until(sent_twice, "the beat is reported")
    assert f"pid {forgotten.process.pid}) keeps sending" in concern.text
    noted = Reader(shop.client).records("other-beats", OtherBeats)
    assert len({message.origin for record in noted for message in record.messages}) == 1


@pytest.mark.release
def test_the_manuals_move_to_another_broker_misses_no_run(project: Make, tmp_path: Path) -> None:
    shop = project("plain")
    shop.worker()
    old = shop.leading_beat()
    shop.wait_for_runs("work")
    with redis_broker.running(tmp_path / "new") as broker:
        worker = shop.worker(TEST_BROKER=broker.url)
        assert shop.command("schedules", "take-over", "shop")[0] == 0
        new = shop.beat(TEST_BROKER=broker.url)
        until(lambda: candidates(shop) == 2, "the new beat stands by while the old one leads")
        old.stop()
        until(lambda: worker.log.count("succeeded") >= 5, "the job runs on the new broker")
        assert "refuses to lead" not in new.log
        stray = shop.beat()
        until(lambda: "refuses to lead" in stray.log, "a beat on the old broker stays out")
    verdicts = shop.verdicts("work")
    assert {done.verdict for done in verdicts} == {Verdict.RAN}
    assert {(later.nominal - earlier.nominal).total_seconds() for earlier, later in pairwise(verdicts)} == {1}
    task_ids = [body["id"] for body in shop.bodies("work")]
    assert len(task_ids) == len(set(task_ids))
