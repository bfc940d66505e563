"""Schedules of django-celery-beat and redbeat are brought over with their next times."""

import json
import shlex
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import celery
import pytest
from celery import Celery
from celery.schedules import schedule
from redbeat import RedBeatSchedulerEntry

from jobguard.celery.old_schedules import old_schedules
from jobguard.client import Client
from jobguard.doctor.celery_app import changed_since_import
from jobguard.observe.facts.schedules import schedule as observed
from jobguard.observe.facts.schedules import upcoming_fires
from jobguard.operate.audited import Actor
from jobguard.operate.definition import Definition
from jobguard.operate.import_schedules import OldSchedule, import_schedules
from jobguard.operate.schedules import change, get
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from tests.harness import forked
from tests.harness.celery_command import CELERY
from tests.harness.workers import Bench, until

APP = "tests.celery.old_schedules_app"
LAST = datetime(2026, 12, 1, 12, 3, 17, tzinfo=UTC)
ROOT = Path(__file__).parents[2]
OLD_BEATS = {"django-celery-beat": "django", "redbeat": "redbeat.RedBeatScheduler"}


@pytest.fixture
def client(bench: Bench, request: pytest.FixtureRequest) -> Iterator[Client]:
    with Client(bench.store.url, namespace=request.node.name) as client:
        yield client


@pytest.fixture
def environment(bench: Bench, client: Client, redis_url: str, tmp_path: Path) -> dict[str, str]:
    """Variables for the old project."""
    return {
        **bench.environment(),
        "JOBGUARD_ENDPOINTS": ",".join(client.urls),
        "JOBGUARD_NAMESPACE": client.namespace,
        "TEST_DATABASE": str(tmp_path / "db.sqlite3"),
        "TEST_REDIS": redis_url,
    }


def fill(environment: dict[str, str]) -> None:
    forked.run([sys.executable, "-m", APP], env=environment, check=True)


def page_commands(scheduler: str) -> list[str]:
    """Return the commands with which docs/celery.md moves a project."""
    page = (ROOT / "docs/celery.md").read_text().partition("### Migrate from redbeat")[2]
    block = page.partition("```console\n")[2].partition("```")[0]
    lines = [line.removeprefix("$ ").partition("  #")[0].rstrip() for line in block.splitlines()]
    return [line.replace("django-celery-beat", scheduler) for line in lines]


def bring(environment: dict[str, str], scheduler: str, *options: str) -> dict[str, Any]:
    """Return what the command does with each job."""
    command = [*CELERY, "-A", APP, "jobguard", "schedules", "import", scheduler, "-o", "json", *options]
    told = forked.run(command, env=environment, check=True)
    return {each["job"]: each for each in json.loads(told.stdout)}


@pytest.mark.slow
def test_periodic_tasks_of_django_keep_their_times(client: Client, environment: dict[str, str]) -> None:
    fill(environment)
    preview = bring(environment, "django-celery-beat")
    assert not client.prefix(Keys(client.namespace).prefix("schedules")).kvs, "a preview writes nothing"
    assert bring(environment, "django-celery-beat", "--yes") == preview
    assert [job for job, move in preview.items() if move["step"] != "add"] == ["solar"]
    assert "put it into beat_schedule" in preview["solar"]["text"]

    often = [fire.nominal for fire in upcoming_fires(client, "interval", 10)]
    assert [(each - LAST) % timedelta(minutes=5) for each in often] == [timedelta()] * 10
    assert observed(client, "crontab in a zone").text == "30 2 * * * America/New_York dst=once"
    assert observed(client, "crontab with names").text == "*/20 8-17 * * mon-fri UTC"
    assert get(client, "clocked").at == datetime(2099, 1, 1, tzinfo=UTC)
    once, nightly = get(client, "one-off").at, upcoming_fires(client, "crontab in a zone", 1)
    assert once == nightly[0].nominal
    assert observed(client, "disabled").paused
    assert observed(client, "starts later").paused_until == datetime(2099, 1, 1, tzinfo=UTC)
    said = get(client, "with arguments")
    assert (said.args, said.kwargs) == ([1, "a"], {"job": "with arguments"})
    assert get(client, "with a queue").options == {
        "queue": "mail",
        "priority": 3,
        "headers": {"x": 1, "periodic_task_name": "with a queue"},
    }
    assert get(client, "expires").options["expires"] == 60
    assert observed(client, "interval").since.replace(microsecond=0) == LAST, "what was due since is owed"

    again = bring(environment, "django-celery-beat", "--yes")
    assert {move["step"] for job, move in again.items() if job != "solar"} == {"there"}


@pytest.mark.slow
def test_jobs_of_redbeat_keep_their_times(client: Client, environment: dict[str, str]) -> None:
    fill(environment)
    moved = bring(environment, "redbeat", "--yes")
    assert {job: move["step"] for job, move in moved.items()} == {"nightly": "add", "often": "add"}
    assert observed(client, "nightly").text == "30 2 * * * Europe/Berlin dst=once"
    assert get(client, "often").offset_seconds == 197
    assert get(client, "often").kwargs["job"] == "often"


def test_the_doctor_says_what_has_changed_since_the_import(bench: Bench, client: Client) -> None:
    with Celery("shop", broker=bench.broker, set_as_current=False) as app:
        app.conf.redbeat_redis_url = bench.broker

        def save(job: str, period_s: int) -> None:
            entry = RedBeatSchedulerEntry(job, "shop.digest", schedule(period_s, app=app), app=app)
            entry.last_run_at = LAST
            entry.save()

        def bring() -> dict[str, tuple[str, str]]:
            moves = import_schedules(
                client, "redbeat", old_schedules(app, "redbeat"), actor=Actor("ann", "cli"), write=True
            )
            return {each.job: (each.step, each.text) for each in moves}

        save("kept", 300)
        save("changed there", 300)
        save("changed here", 300)
        assert list(changed_since_import(app, client)) == [], "nothing was imported yet"
        assert {step for step, _ in bring().values()} == {"add"}
        assert list(changed_since_import(app, client)) == []

        change(
            client,
            "changed here",
            Definition(task="shop.digest", cron="0 2 * * *"),
            actor=Actor("ann", "cli"),
        )
        for job in ("changed there", "changed here", "new"):
            save(job, 600)
        (finding,) = changed_since_import(app, client)
        assert finding.text.endswith("changed here, changed there, new")
        assert "import redbeat --yes" in finding.fix
        assert bring() == {
            "changed here": ("differs", "here it is 0 2 * * * UTC"),
            "changed there": ("change", "every 600 s, 197 s later"),
            "kept": ("there", "every 300 s, 197 s later"),
            "new": ("add", "every 600 s, 197 s later"),
        }
        assert list(changed_since_import(app, client)) == []


def test_an_import_is_repeated_if_the_old_beat_had_gone_on(client: Client) -> None:
    """Otherwise the first new beat would start again what the old one has sent since the first import."""
    how = Definition(task="shop.digest", every_seconds=300)
    for last in (LAST, LAST + timedelta(minutes=5)):
        old = OldSchedule(job="digest", definition=how, digest="1", last_run_at=last)
        import_schedules(client, "redbeat", [old], actor=Actor("ann", "cli"), write=True)
        assert observed(client, "digest").since == last


def test_a_job_that_was_unreadable_for_a_while_is_imported_again(client: Client) -> None:
    steps = []
    for old in (
        OldSchedule(job="digest", definition=Definition(task="shop.digest", every_seconds=300), digest="1"),
        OldSchedule(job="digest", problem="its field args is not JSON"),
        OldSchedule(job="digest", definition=Definition(task="shop.digest", every_seconds=600), digest="2"),
    ):
        (move,) = import_schedules(client, "redbeat", [old], actor=Actor("ann", "cli"), write=True)
        steps.append(move.step)
    assert steps == ["add", "cannot", "change"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheduler", "often"),
    [
        ("django-celery-beat", {"interval", "with arguments", "with a queue", "expires", "starts later"}),
        pytest.param("redbeat", {"often"}, marks=pytest.mark.release),
    ],
)
def test_a_project_moves_over_without_a_missed_and_without_a_double_run(
    bench: Bench,
    client: Client,
    environment: dict[str, str],
    tmp_path: Path,
    scheduler: str,
    often: set[str],
) -> None:
    now = datetime.now(UTC)
    environment |= {
        "TEST_LAST": (now - timedelta(minutes=5)).isoformat(),  # a period ago, so the old beat sends at once
        "TEST_LATER": (now + timedelta(hours=1)).isoformat(),
    }
    fill(environment)
    (tmp_path / "proj.py").write_text(f"from {APP} import app\n")

    def words(command: str) -> list[str]:
        program, *arguments = shlex.split(command)
        return [*(CELERY if program == "celery" else [program]), *arguments]

    def run(command: str) -> str:
        done = forked.run(words(command), cwd=tmp_path, env=environment, check=True)
        return done.stdout + done.stderr

    @contextmanager
    def beat(command: str, **extra: str) -> Iterator[None]:
        with (tmp_path / "beat.log").open("ab") as log:
            process = forked.popen(
                words(command), cwd=tmp_path, env=environment | extra, stdout=log, stderr=log
            )
        try:
            yield
        finally:
            process.terminate()
            process.wait(60)

    def ran(by_us: bool) -> dict[str, list[str]]:
        """Return the planned times of each job's runs; empty ones for those that the old beat has sent."""
        found = defaultdict(list)
        for line in map(json.loads, bench.journal_path.read_text().splitlines()):
            if bool(line["nominal"]) == by_us:
                found[line["job"]].append(f"{line['nominal'][:19]}Z" if by_us else "")
        return found

    keys = Keys(client.namespace)
    preview, stop, bring_over, start = page_commands(scheduler)
    assert stop == "systemctl stop celerybeat"
    bench.worker("-Q", "celery,mail", app=APP, **environment)
    with beat(f"celery -A proj beat -S {OLD_BEATS[scheduler]}", TEST_OLD="yes"):
        until(lambda: ran(by_us=False).keys() >= often - {"starts later"}, "the old beat sends")
        is_marked = celery.VERSION >= (5, 7)  # before that, a beat's messages look like any other
        if is_marked:
            until(
                lambda: client.prefix(keys.prefix("other-beats")).kvs, "the worker has noticed the old beat"
            )
        told = run(preview)
        assert "Nothing was written" in told
        assert ("the old beat may still run" in told) is (is_marked or scheduler == "redbeat")
    before = json.loads(run(f"{sys.executable} -m {APP} {scheduler}"))
    assert "the old beat" not in run(bring_over)
    with beat(start):
        until(lambda: ran(by_us=True).keys() >= often, "the new beat sends")

    lines = map(json.loads, bench.journal_path.read_text().splitlines())
    received = {(line["job"], line["named"], line["kwargs"]) for line in lines}
    assert len(received) == len({job for job, *_ in received}), "a task gets the same from both beats"
    old, new = ran(by_us=False), ran(by_us=True)
    for job, (sent, due) in before.items():
        assert len(old[job]) == sent, job
        assert new[job] == [each for each in due if new[job] and each <= new[job][-1]], job
        if not due:  # a one-off that has run
            continue
        following = [f"{fire.nominal:%FT%TZ}" for fire in upcoming_fires(client, job, 10)]
        assert following == [each for each in due if following and each >= following[0]][:10], job
    verdicts = [decode(kv.value, Done).verdict for kv in client.prefix(keys.prefix("done")).kvs]
    assert Verdict.MISSED not in verdicts
