"""All processes are stopped for an upgrade, in a hold, with an open alarm and a report that is due.

The latest release is played live, and is then rolled back to in the same way. Of the earlier releases,
today's processes get the recorded data.
"""

import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from jobguard import Client, observe, schedules
from jobguard.operate.holds import end_hold, hold_state
from jobguard.runs.holds import HoldPhase
from jobguard.runs.keys import Keys
from jobguard.runs.records.alarm import LastReports
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Ground
from tests.alarms.desk import chat_texts, chat_url, titles
from tests.harness import releases
from tests.harness.receiver import receiver
from tests.harness.stores import eventually, running
from tests.released.mixed_project import HERE, PATIENCE_S, TODAY, Project, project_on, wait_until_it_leads
from tests.released.recordings import node_on

pytestmark = pytest.mark.release

SECOND = timedelta(seconds=1)
NIGHT = """
import os, celery

app = celery.Celery("night", broker=os.environ["TEST_BROKER"])
app.conf.beat_schedule = {
    job: {"task": "night.work", "args": [job], "schedule": 1e9} for job in ("broken", "fine")
}

@app.task(name="night.work")
def work(job):
    with open(os.environ["TEST_JOURNAL"], "a") as journal:
        journal.write(f"{job}\\n")
"""
"""The project of the recorded namespace `night`. It is in a hold, and its job `broken` has an open alarm."""


@pytest.fixture(params=["jobguard", "postgres"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    with running(request.param, tmp_path / "store") as cluster:
        yield cluster.endpoints[0]


def jobguard(project: Project, build: Path, *words: str) -> None:
    variables = {"PYTHONPATH": str(build), "JOBGUARD_ENDPOINTS": project.environment["TEST_STORE"]}
    command = [sys.executable, "-c", "from jobguard.cli import main; main()", *words]
    subprocess.run(command, cwd=project.folder, env=project.environment | variables, check=True)


def next_minute() -> datetime:
    """Wait until a minute begins, because the report's time has no seconds."""
    minute = datetime.now(UTC).replace(second=0, microsecond=0) + 60 * SECOND
    eventually(lambda: datetime.now(UTC) > minute, 2 * PATIENCE_S)
    return minute


def is_work_accounted_for(project: Project, store: Client) -> bool:
    """Whether each second has a run. A hold that takes longer than the job catches up skips some."""
    verdicts = [decode(kv.value, Done) for kv in store.prefix(Keys().prefix("done", "work")).kvs]
    held = sum(each.count for each in verdicts if each.ground == Ground.HELD)
    ran = [datetime.fromisoformat(due) for job, due, *_ in project.bodies() if job == "work"]
    return len(ran) + held == (max(ran) - min(ran)) // SECOND + 1


@pytest.mark.timeout(900)
def test_no_run_alarm_or_report_is_lost_or_repeated(tmp_path: Path, url: str) -> None:
    def reports() -> list[str]:
        return [each for each in chat_texts(service) if "Daily report" in each]

    released = releases.build(releases.LATEST)
    steps = [(released, TODAY), (TODAY, released)]
    with receiver() as service, Client(url, timeout=60) as store, project_on(tmp_path, url) as project:
        project.environment |= {
            "JOBGUARD_NOTIFY": chat_url(service),
            "JOBGUARD_DAILY_REPORT": "off",
            "JOBGUARD_TIMEOUT": "20",
        }
        beat, worker = project.beat(released), project.worker(released)
        eventually(lambda: titles(service), PATIENCE_S, "the alarm")
        jobguard(project, released, "acknowledge", "fail")
        for number, (before, after) in enumerate(steps, 1):
            project.environment["JOBGUARD_DAILY_REPORT"] = f"{next_minute():%H:%M}"
            jobguard(project, before, "hold", "--for", "10m")
            held_at = datetime.now(UTC)
            worker.stop()
            beat.stop()
            beat, worker = project.beat(after), project.worker(after)
            wait_until_it_leads(beat)
            assert max(datetime.fromisoformat(due) for _, due, *_ in project.bodies()) < held_at
            jobguard(project, after, "hold", "--end")
            project.runs_on(after)
            eventually(lambda number=number: len(reports()) == number, 3 * PATIENCE_S, "the report")
            assert "fail" in reports()[-1].partition("Daily report")[2]

        assert [each.partition(" (")[0] for each in titles(service) if "Daily report" not in each] == [
            "fail failed",
            "Acknowledged: fail failed",
        ]
        assert len(reports()) == len(steps)
        assert [each.job for each in observe.status(store).attention if each.needs_attention] == ["fail"]
        assert set(Counter(tuple(each[:3]) for each in project.bodies()).values()) == {1}
        eventually(lambda: is_work_accounted_for(project, store), PATIENCE_S, "each planned run of work")


@pytest.mark.parametrize("release", releases.SINCE_0_5[:-1])
def test_todays_beat_continues_a_recorded_hold_alarm_and_report(tmp_path: Path, release: str) -> None:
    def reported_at() -> datetime:
        (stored,) = store.range(keys.key("named-setbacks")).kvs
        return decode(stored.value, LastReports).reported_at

    keys = Keys("night")
    ann = schedules.Actor(by="ann", via="test")
    (tmp_path / "app.py").write_text(NIGHT)
    with (
        receiver() as service,
        node_on(HERE / release / "records.tar.xz", tmp_path / "store") as node,
        Client(node.url, namespace="night", timeout=60) as store,
        project_on(tmp_path, node.url) as project,
    ):
        project.environment |= {
            "JOBGUARD_ENABLED": "1",
            "JOBGUARD_ENDPOINTS": node.url,
            "JOBGUARD_NAMESPACE": "night",
            "JOBGUARD_NOTIFY": chat_url(service),
        }
        reported_before = reported_at()
        run = observe.run_id(schedules.trigger(store, "fine", actor=ann))
        wait_until_it_leads(project.beat(TODAY))
        project.worker(TODAY)
        # The hold of 0.5.0 waits for no restart.
        if hold_state(store).phase is HoldPhase.BETWEEN_STEPS:
            end_hold(store, actor=ann)
        eventually(lambda: observe.run(store, run).verdict == "ran", PATIENCE_S, "the run")
        started_at = observe.run(store, run).started_at
        assert started_at
        assert started_at > hold_state(store).end
        assert project.bodies() == [["fine"]]

        eventually(lambda: reported_at() > reported_before, 3 * PATIENCE_S, "the report")
        eventually(lambda: not store.prefix(keys.prefix("outbox-json")).kvs, PATIENCE_S, "all messages")
        assert [title for title in titles(service) if "Daily report" not in title] == []
