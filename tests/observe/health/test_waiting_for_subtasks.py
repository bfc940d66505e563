"""A run that waits for its subtasks ends with them, and says what it waits for."""

import re
from datetime import timedelta
from typing import Any

import pytest
from flask.testing import FlaskClient

from jobguard import Client, observe
from jobguard.errors import ConfigurationError
from jobguard.operate.release_holders import Then, release
from jobguard.runs import recovery
from jobguard.runs.records.run import Open, Verdict
from jobguard.runs.records.subtasks import Series, Tally, WorkflowEnd
from jobguard.runs.state import RunState
from jobguard.runs.subtasks.counting import SubtaskReport, added
from jobguard.runs.subtasks.patience import give_up_overdue
from jobguard.runs.transaction_parts import Seen
from jobguard.runs.whereabouts import Workers
from tests.harness.sample_records import NOW, done, ended
from tests.observe.fan_outs import ANN, dead_queue, outcome, report
from tests.observe.scene import Scene, kind, scene

__all__ = ["kind", "scene"]


def decided(record: Open, tally: Tally | None, after_s: float = 0) -> tuple[str, str] | None:
    """Return the verdict that the leading beat gives a run so long from now, and why."""
    facts: dict[str, Any] = {"from_backup": False, "busy": False, "maybe_sent": True, "tally": tally}
    now = NOW + timedelta(seconds=after_s)
    step = recovery.decide(
        RunState(Seen(record, 1)), recovery.RunFacts(workers=Workers.GUARDED, now=now, **facts)
    )
    assert isinstance(step, recovery.DoNothing | recovery.End)
    return (step.verdict, step.error or step.reason) if isinstance(step, recovery.End) else None


@pytest.mark.covers("subtasks_timeout")
def test_a_run_waits_until_its_subtasks_have_ended_or_are_silent_for_too_long(scene: Scene) -> None:
    def tally(*errors: str, tolerated: str = "0") -> Tally:
        outcomes = [outcome(number, error) for number, error in enumerate(errors)]
        return added(Tally(reported_at=NOW, tolerated=tolerated), SubtaskReport(ended=outcomes))

    record, ending = scene.awaits(3600, sent={"a": 2}), "the run ended after 7,200 s without a report"
    assert decided(record, None) is None, "its worker was killed before it reported what was sent"
    assert decided(record, None, 3800) == ("lost", f"2 of 2 subtasks have not reported; {ending}")
    assert decided(record, tally("boom"), 7199) is None, "each report gives the rest more time"
    assert decided(record, tally(""), 7200) == ("lost", f"1 of 2 subtasks has not reported; {ending}")
    lost = give_up_overdue(
        added(tally(""), SubtaskReport({"a": Series(sent=2, queue="mail")})),
        dead_queue(),
        NOW + timedelta(hours=1),
    )
    assert decided(record, lost, 3600) == (
        "lost",
        "1 of 2 subtasks was lost: no worker consumes queue 'mail'",
    )
    assert decided(record, tally("", "")) is None, "another worker may be about to report"
    assert decided(record, tally("", ""), 2) == ("ran", "")
    assert decided(record, tally("", "boom"), 2) == ("failed", "1 of 2 subtasks failed: boom")
    assert decided(record, tally("", "boom", tolerated="1"), 2) == ("ran", "")


@pytest.mark.parametrize("errors", [("", "boom"), ("",)])
def test_the_fix_for_a_run_that_has_waited_warns_that_all_subtasks_are_repeated(
    scene: Scene, errors: tuple[str, ...]
) -> None:
    record, outcomes = scene.awaits(3600, sent={"a": 2}), [outcome(*each) for each in enumerate(errors)]
    verdict, why = decided(record, added(Tally(), SubtaskReport(ended=outcomes)), 7200) or ("", "")
    scene.client.delete(scene.keys.open(record.occurrence))
    scene.client.delete(scene.keys.running(record.occurrence))
    ended(scene.client, done("digest", 7200))
    scene.ends(Verdict(verdict), **{"error" if verdict == "failed" else "reason": why})
    (concern,) = observe.status(scene.client).attention
    assert (concern.kind, concern.fix.count("sends all subtasks again")) == (verdict, 1)
    assert "of the task alone" not in scene.paste("jobguard jobs digest").stdout


def test_a_run_that_waits_for_its_workflow_is_not_late_and_ends_by_its_own_attempt(scene: Scene) -> None:
    def after(n: int, error: str = "") -> Tally:
        return Tally(sent=5, workflow=WorkflowEnd(n=n, task="step", error=error))

    record = scene.awaits(3600, workflow=True)
    assert observe.status(scene.client).attention == []
    assert decided(record, after(1)) == ("ran", "it was replaced by a workflow, which has ended")
    assert decided(record, after(1, "boom")) == ("failed", "boom")
    assert decided(record, after(2)) is None
    assert (decided(record, Tally(sent=1), 3800) or [])[0] == "lost"
    early = "it was replaced by a workflow, which a step has ended early"
    assert decided(record, Tally(sent=1, succeeded=1)) == ("ran", early)


def test_an_operator_sees_what_a_run_waits_for_and_can_stop_the_waiting(
    scene: Scene, client: Client, pages: FlaskClient
) -> None:
    scene.patch.setattr(client, "store_time", lambda: NOW)  # which may be minutes ago by now
    id = observe.run_id(scene.awaits(30).occurrence)
    report(scene, 30, good=400, bad=3, silent=9, waits=True)
    assert observe.status(client).attention == [], "its verdict will raise the alarm"
    for path in ("/", "/runs", f"/schedules/{observe.schedule(client, 'digest').id}", f"/runs/{id}"):
        page = pages.get(path, follow_redirects=True).text
        assert ("waiting for subtasks" in page, re.findall(r"\bretry\b", page)) == (True, []), path
    assert scene.paste("jobguard jobs digest").stdout.count("waiting for subtasks") == 1
    assert len(observe.runs(client, verdict="running").items) == observe.overview(client).running_now == 1
    (lock,) = observe.locks(client).items
    with pytest.raises(ConfigurationError, match="end it, and then run it again"):
        release(client, lock.id, revision=lock.revision, actor=ANN, then=Then.RERUN)
    assert "not stopped" in scene.paste("jobguard runs stop digest --reason enough --yes").stdout
    run = observe.run(client, id)
    assert (run.verdict, run.retries, observe.locks(client).items) == ("released", 0, [])
    assert not client.prefix(scene.keys.prefix("unanswered")).kvs, "its task's result stays"
