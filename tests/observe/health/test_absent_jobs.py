"""Jobs that are paused, silenced or gone stay in sight, although they have no runs that go wrong."""

from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from flask.testing import FlaskClient

from jobguard import Client, observe
from jobguard.alarms.changes import Alert
from jobguard.alarms.incidents import Causes
from jobguard.history.notes import forget_old_notes
from jobguard.jobs.times import At
from jobguard.observe.facts.schedules import defined
from jobguard.runs import beat_transactions
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.schedule import CLEAN_UP, RUN_TIME, Control
from jobguard.runs.transaction_parts import Fence
from tests.harness import stores
from tests.harness.sample_records import NOW
from tests.observe.scene import HOUR, Scene, after

DAY = timedelta(days=1)


@pytest.fixture(scope="session")
def kind() -> stores.Kind:
    return "jobguard"


@pytest.fixture
def scene(client: Client, monkeypatch: pytest.MonkeyPatch) -> Scene:
    return Scene(client, monkeypatch)


def withdraw(scene: Scene, *jobs: str) -> None:
    """Send the transaction of a leading beat whose schedule no longer has these jobs."""
    fence = Fence(scene.client.key("elections", "beat", "1", "a").encode(), scene.leader)
    for job in jobs:
        audit = Audit(at=NOW, by="a", via="beat", action="withdraw", target=f"schedule {job}", reason="")
        old = defined(scene.client, job)
        step = beat_transactions.withdraw(scene.keys, fence, old, deploy_mod=0, audit=audit, nonce=job)
        assert step.send(scene.client, 30)


def let_pass(scene: Scene, days: float) -> None:
    scene.patch.setattr(scene.client, "store_time", partial(after, days * 86400))


def judged(scene: Scene) -> tuple[str, list[str], list[str]]:
    """Return the state of `status`, its kinds of concern, and the alarms that they raise."""
    status, view, causes = observe.status(scene.client), observe.overview(scene.client), Causes()
    jobs = {each.job: each for each in view.health}
    steps = [each for at in (view.at, view.at + HOUR) for each in causes.steps(view.attention, jobs, {}, at)]
    alarms = [each.report.concern.headline for each in steps if isinstance(each.report, Alert)]
    return status.state, [each.kind for each in status.attention], alarms


# --- paused -------------------------------------------------------------------------------------


def test_status_says_which_jobs_are_paused_by_whom_and_until_when(scene: Scene) -> None:
    for job, by, until in (("a", "ann", None), ("b", "ann", None), ("c", "bob", NOW + DAY)):
        scene.job(job)
        scene.put(scene.keys.control(job), Control(paused=True, by=by, why="moving", until=until, since=NOW))
    found = observe.status(scene.client)
    (concern,) = found.attention
    assert (found.state, found.paused, concern.jobs, concern.since) == ("well", 3, ["a", "b", "c"], NOW)
    assert concern.text == (
        f"Paused by ann on {NOW:%Y-%m-%d}, without an end (moving): a, b.\n"
        f"Paused by bob on {NOW:%Y-%m-%d}, until {NOW + DAY:%Y-%m-%d %H:%M} UTC (moving): c."
    )
    assert concern.headline == "3 of 4 jobs are paused"


def test_a_pause_of_all_jobs_is_never_well_and_raises_an_alarm_only_if_it_is_forgotten(
    scene: Scene, pages: FlaskClient
) -> None:
    scene.job("bill")
    scene.job(CLEAN_UP)
    for job in ("bill", "digest"):
        scene.paste(f"jobguard pause {job} --reason migration")
    told = scene.paste("jobguard status")
    assert (told.exit_code, told.stdout.splitlines()[0]) == (0, "All 2 jobs are paused.")
    assert "data-live>All 2 jobs are paused.</h1>" in pages.get("/").text
    let_pass(scene, 0.9)
    assert judged(scene) == ("well", ["paused"], [])
    let_pass(scene, 1.1)
    assert judged(scene) == ("trouble", ["paused"], ["All 2 jobs are paused"])
    since = observe.health_of(scene.client, "bill").paused_since
    scene.paste("jobguard pause bill --reason longer --until 7d")
    assert judged(scene) == ("well", ["paused"], [])
    assert observe.health_of(scene.client, "bill").paused_since == since


def test_all_is_not_well_if_every_job_is_disabled(scene: Scene) -> None:
    scene.job(disabled=True)
    assert observe.status(scene.client).summary == "The only job is disabled."


def test_a_pause_is_no_problem_of_its_job_that_could_be_acknowledged(scene: Scene) -> None:
    scene.paste("jobguard pause digest --reason migration")
    assert "names no current problem" in scene.paste("jobguard acknowledge digest").stderr


# --- gone ---------------------------------------------------------------------------------------


def test_a_removed_job_is_advice_for_a_day_or_until_it_is_back(scene: Scene) -> None:
    for job in "ab":
        scene.job(job)
    withdraw(scene, "a", "b")
    assert judged(scene) == ("well", ["gone"], [])
    scene.job("b")
    assert observe.status(scene.client).attention[0].headline == "a is gone from the schedule"
    let_pass(scene, 1.1)
    assert observe.status(scene.client).summary == "All is well."
    forget_old_notes(scene.client, scene.client.store_time())
    assert not scene.client.prefix(scene.keys.prefix("gone")).kvs


def test_finished_one_offs_and_jobs_that_an_operator_removed_are_not_gone(scene: Scene) -> None:
    scene.job("finished", finished=True, source="rows")
    scene.job("past", At(NOW - HOUR).fingerprint, source="rows")
    scene.job(CLEAN_UP)
    withdraw(scene, "finished", "past", CLEAN_UP)
    scene.job(source=RUN_TIME)
    assert scene.paste("jobguard schedules remove digest --reason unneeded").exit_code == 0
    assert judged(scene) == ("well", ["empty"], [])


def test_a_cancelled_one_off_does_not_count_as_a_lost_schedule(scene: Scene) -> None:
    scene.job(times=At(NOW + DAY).fingerprint, source="rows")
    withdraw(scene, "digest")
    assert judged(scene) == ("well", ["empty"], [])


@pytest.mark.parametrize("left", [{}, {"name": CLEAN_UP}, {"name": "added", "source": RUN_TIME}])
def test_an_emptied_schedule_is_a_problem_until_an_operator_has_meant_it(
    scene: Scene, left: dict[str, Any]
) -> None:
    if left:
        scene.job(**left)
    withdraw(scene, "digest")
    let_pass(scene, 7)
    forget_old_notes(scene.client, scene.client.store_time())
    assert judged(scene) == ("trouble", ["all gone"], ["The schedule has lost all its jobs"])
    closed = scene.paste(observe.status(scene.client).attention[0].fix.splitlines()[-1])
    assert closed.stdout == "Closed: The schedule has lost all its jobs.\n"
    assert judged(scene)[::2] == ("well", [])


def test_an_emptied_schedule_is_no_problem_once_its_jobs_are_back(scene: Scene) -> None:
    withdraw(scene, "digest")
    scene.job()
    assert observe.status(scene.client).summary == "All is well."


# --- silenced -----------------------------------------------------------------------------------


def test_a_silence_is_shown_wherever_its_job_is(scene: Scene, pages: FlaskClient) -> None:
    told = scene.paste("jobguard acknowledge digest --until 2100-01-01T01:00+01:00 --reason '<b>known'")
    assert told.stdout == "digest is silenced until 2100-01-01T00:00:00Z.\n"
    for command in ("status", "jobs", "jobs digest"):
        shown = scene.paste(f"jobguard {command}").output
        assert all(each in shown for each in ("silenced", "until 2100-01-01", "<b>known"))
    for path in ("/", f"/schedules/{observe.job_id('digest')}"):
        assert "&lt;b&gt;known" in pages.get(path).text
    assert "silenced</span>" in pages.get("/schedules/").text
    assert scene.paste("jobguard acknowledge digest --undo --until 1d").exit_code == 2
    assert scene.paste("jobguard acknowledge digest --undo").stdout == "Not silenced any more: digest.\n"
    assert observe.status(scene.client).summary == "All is well."
