"""Switching jobguard off and on again repeats no run that Celery's own beat or redbeat has sent meanwhile.

The job is due each hour. jobguard runs it at 03:00, and is switched off.
"""

import dbm
import os
from collections.abc import Callable
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import time_machine
from celery import Celery
from celery.beat import PersistentScheduler
from celery.schedules import crontab
from redbeat import RedBeatScheduler

from jobguard.celery.beat.schedule import job_source
from jobguard.celery.beat.scheduler import Scheduler
from jobguard.etcd.txn import prefix_end
from jobguard.runs.records.run import Verdict
from tests.celery.stage import START, Stage, mark_restored, problems, source_of, work
from tests.harness.ports import REFUSING
from tests.harness.stores import eventually

HOUR = 3600
BOTH_BEATS = pytest.mark.parametrize("kind", [PersistentScheduler, RedBeatScheduler])


class Project:
    def __init__(self, stage: Stage, app: Celery, folder: Path) -> None:
        self.stage, self.app, self.file = stage, app, str(folder / "celerybeat-schedule")

    def switch_on(self, seconds: float) -> Callable[[], None]:
        self.stage.at(seconds)
        tick = self.stage.lead(source_of(self.app, schedule_filename=self.file))
        tick()
        work(self.stage)
        return tick

    def other_beat(self, kind: Any, *, hours: range) -> None:
        """Let a beat without jobguard start at 03:30, and send the job at these hours."""
        sent = []
        with time_machine.travel(START + timedelta(minutes=90), tick=False) as clock:
            beat = kind(app=self.app, schedule_filename=self.file)
            beat.send_task = lambda *_, **__: sent.append(self.app.now().hour)
            for hour in hours:
                clock.move_to(START.replace(hour=hour, second=1))
                beat.tick()
            beat.close()
        assert sent == list(hours)

    def move_to_a_new_store(self) -> None:
        prefix = self.stage.keys.prefix()
        self.stage.client.delete(prefix, prefix_end(prefix))

    def history(self) -> list[tuple[int, Verdict]]:
        return [(each.nominal.hour, each.verdict) for each in self.stage.done()]


@pytest.fixture
def project(stage: Stage, app: Celery, tmp_path: Path, redis_url: str) -> Project:
    app.conf.update(
        beat_schedule={"work": {"task": "beats.work", "schedule": crontab(minute=0, app=app)}},
        result_expires=None,
        redbeat_redis_url=redis_url,
        redbeat_key_prefix=f"{stage.keys.namespace}:",
        redbeat_lock_key=None,
    )
    project = Project(stage, app, tmp_path)
    project.switch_on(0)
    project.switch_on(HOUR)
    assert project.history() == [(3, Verdict.RAN)]
    return project


@BOTH_BEATS
def test_the_runs_of_the_other_beat_are_neither_repeated_nor_missed(project: Project, kind: Any) -> None:
    project.other_beat(kind, hours=range(4, 7))
    project.switch_on(4.5 * HOUR)
    assert (project.history(), problems(project.stage)) == ([(3, Verdict.RAN)], [])
    project.switch_on(5 * HOUR)
    assert (project.history(), problems(project.stage)) == ([(3, Verdict.RAN), (7, Verdict.RAN)], [])


@BOTH_BEATS
@pytest.mark.parametrize("until", [4, 6], ids=["it sent none", "it sent two"])
def test_a_run_that_the_other_beat_did_not_send_is_caught_up(project: Project, kind: Any, until: int) -> None:
    project.other_beat(kind, hours=range(4, until))
    project.switch_on((until - 1.5) * HOUR)
    assert (project.history(), problems(project.stage)) == ([(3, Verdict.RAN), (until, Verdict.RAN)], [])


def test_an_entry_that_the_other_beat_has_only_loaded_is_caught_up(project: Project) -> None:
    """Its last run is the time at which that beat started."""
    with time_machine.travel(START + timedelta(minutes=130), tick=False):
        PersistentScheduler(app=project.app, schedule_filename=project.file).close()
    project.switch_on(2.5 * HOUR)
    assert (project.history(), problems(project.stage)) == ([(3, Verdict.RAN), (4, Verdict.RAN)], [])


def test_a_restored_store_still_says_that_the_runs_are_unknown(project: Project) -> None:
    """jobguard may have planned them in the old store, and the file says nothing about those."""
    project.other_beat(PersistentScheduler, hours=range(5, 6))
    mark_restored(project.stage)
    project.switch_on(3.5 * HOUR)
    assert project.history() == [(3, Verdict.RAN), (4, Verdict.MISSED), (5, Verdict.MISSED)]
    assert ["restore" in each for each in problems(project.stage)] == [True]


def test_a_redis_that_is_down_does_not_hide_the_file(project: Project) -> None:
    """An app may import redbeat without using it."""
    project.other_beat(PersistentScheduler, hours=range(4, 6))
    with Celery("beats", broker="memory://", set_as_current=False) as project.app:
        project.app.conf.update(
            beat_schedule={"work": {"task": "beats.work", "schedule": crontab(minute=0, app=project.app)}},
            result_expires=None,
            redbeat_redis_url=f"redis://{REFUSING}",
        )
        project.switch_on(3.5 * HOUR)
    assert (project.history(), problems(project.stage)) == ([(3, Verdict.RAN)], [])


@pytest.mark.parametrize("fault", ["damaged", "locked"])
def test_a_file_that_cannot_be_read_stops_nothing(
    project: Project, fault: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def locked(*_: object) -> None:
        raise BlockingIOError(11, "Resource temporarily unavailable")  # as gdbm, while another beat writes

    project.other_beat(PersistentScheduler, hours=range(4, 5))
    if fault == "damaged":
        with dbm.open(project.file, "w") as saved:
            saved["entries"] = saved["entries"][:40]
    else:
        monkeypatch.setattr(dbm, "open", locked)
    project.switch_on(2.5 * HOUR)
    assert "its latest runs may be repeated" in caplog.text
    assert (project.history(), problems(project.stage)) == ([(3, Verdict.RAN), (4, Verdict.RAN)], [])


@BOTH_BEATS
def test_a_move_to_a_new_store_misses_no_run_of_the_trial(project: Project, kind: Any) -> None:
    project.other_beat(kind, hours=range(4, 5))
    project.move_to_a_new_store()
    project.switch_on(2.5 * HOUR)
    project.switch_on(3 * HOUR)
    assert project.history() == [(5, Verdict.RAN)]
    project.move_to_a_new_store()
    project.switch_on(3.5 * HOUR)
    assert (project.history(), problems(project.stage)) == ([], [])


def test_a_beat_that_keeps_running_through_the_move_misses_none_either(project: Project) -> None:
    project.other_beat(PersistentScheduler, hours=range(4, 5))
    project.move_to_a_new_store()
    source = source_of(project.app, schedule_filename=project.file)
    project.stage.at(2.5 * HOUR)
    project.stage.lead(source)()
    source.end_term()
    project.move_to_a_new_store()
    project.stage.at(3.5 * HOUR)
    project.stage.lead(source)()
    assert project.history() == []


@pytest.mark.parametrize("before", ["a beat that never led", "an earlier trial"])
def test_a_run_that_the_switch_has_lost_is_still_reported(project: Project, before: str) -> None:
    project.other_beat(PersistentScheduler, hours=range(4, 5))
    if before == "a beat that never led":
        source_of(project.app, schedule_filename=project.file)
    else:
        project.switch_on(2.5 * HOUR)
        project.other_beat(PersistentScheduler, hours=range(5, 6))
    project.move_to_a_new_store()
    project.switch_on(4.5 * HOUR)
    assert [verdict for _, verdict in project.history()] == [Verdict.MISSED]


def sent_at_start(project: Project, hour: float) -> int:
    """Switch jobguard off, and return how many messages Celery's beat sends at once."""
    sent = []
    with time_machine.travel(START + timedelta(hours=hour - START.hour), tick=False):
        beat = PersistentScheduler(app=project.app, schedule_filename=project.file)
        beat.send_task = lambda *_, **__: sent.append(1)
        beat.tick()
        beat.close()
    return len(sent)


@pytest.mark.parametrize("has_sent", [range(0), range(4, 5)], ids=["it had sent none", "it had sent one"])
def test_switching_off_repeats_no_run(project: Project, has_sent: range) -> None:
    project.other_beat(PersistentScheduler, hours=has_sent)
    project.switch_on(3 * HOUR)
    assert project.history()[-1] == (5, Verdict.RAN)
    assert sent_at_start(project, 5.5) == 0
    project.switch_on(4 * HOUR)
    assert sent_at_start(project, 6.5) == 0


def test_celery_keeps_its_file_if_jobguard_has_never_planned(project: Project) -> None:
    project.other_beat(PersistentScheduler, hours=range(4, 5))
    source_of(project.app, schedule_filename=project.file)
    assert sent_at_start(project, 5.5) == 1


def test_the_file_stays_while_a_plain_beat_has_it_open(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_source, "_RETIRE_AGAIN_S", 0, raising=False)
    sent = []
    with time_machine.travel(START + timedelta(minutes=90), tick=False) as clock:
        beat = PersistentScheduler(app=project.app, schedule_filename=project.file)
        beat.send_task = lambda *_, **__: sent.append(1)
        tick = project.switch_on(1.5 * HOUR)
        clock.move_to(START.replace(hour=4, second=1))
        beat.tick()
        beat.close()
    assert sent == [1]
    tick()
    assert dbm.whichdb(project.file) is None
    project.switch_on(2.5 * HOUR)
    assert project.history() == [(3, Verdict.RAN)]


def test_the_file_of_a_killed_beat_is_renamed_and_keeps_its_age(project: Project) -> None:
    with time_machine.travel(START + timedelta(minutes=90), tick=False):
        beat = PersistentScheduler(app=project.app, schedule_filename=project.file)
        left = {file: file.read_bytes() for file in Path(project.file).parent.iterdir()}
        beat.close()
    assert Path(f"{project.file}-wal") in left
    for file, content in left.items():
        file.write_bytes(content)
        os.utime(file, (1000, 1000))
    project.switch_on(3 * HOUR)
    assert sent_at_start(project, 5.5) == 0
    assert Path(f"{project.file}.before-jobguard").stat().st_mtime == 1000


def test_a_file_that_cannot_be_renamed_is_logged(project: Project, caplog: pytest.LogCaptureFixture) -> None:
    project.other_beat(PersistentScheduler, hours=range(4, 5))
    Path(f"{project.file}.before-jobguard").mkdir()
    project.switch_on(3 * HOUR)
    assert "Delete it before you switch jobguard off" in caplog.text
    assert project.history()[-1] == (5, Verdict.RAN)


@pytest.mark.slow
def test_a_standby_renames_its_file_too(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobguard.celery.beat.report.overdue_log.OVERDUE_CHECK_S", 0.2)
    project.other_beat(PersistentScheduler, hours=range(4, 5))
    # The stage's beat keeps the leadership.
    app = project.app
    app.conf.update(
        jobguard_endpoints=project.stage.client.urls, jobguard_namespace=project.stage.keys.namespace
    )
    with closing(Scheduler(app, schedule_filename=project.file)) as standby:
        eventually(lambda: standby.tick() >= 0 and dbm.whichdb(project.file) is None)
        assert standby._loop.term is None


def test_a_file_that_is_not_celerys_stays(project: Project) -> None:
    """A beat on a read-only disk is started with `--schedule /dev/null`."""
    Path(project.file).touch()
    project.switch_on(3 * HOUR)
    assert Path(project.file).exists()
