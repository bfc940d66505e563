"""A verdict stores its ground, and its sentence still has the phrase that builds before 0.5.0 look for."""

from datetime import UTC, datetime
from typing import Any

import pytest
from msgspec.structs import replace

from jobguard.runs import recovery
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import BROADCAST, Attempt, Done, Ground, Open, Verdict, Waiting, released_by
from jobguard.runs.records.schedule import Control
from jobguard.runs.records.subtasks import Series, Tally
from jobguard.runs.restore import RESTORED
from jobguard.runs.subtasks import counting
from jobguard.runs.summary.job_summary import JobSummary, add
from jobguard.runs.whereabouts import Workers

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
RUN = Open(n=1, r=0, job="digest", nominal=NOW, task="t", send_error="refused")
PAUSE = Control(paused=True, by="ann", why="a migration").skip_reason


def ended(verdict: Verdict, **how: Any) -> Done:
    return decode(encode(RUN.ended(verdict, nonce="n", finished=NOW, **how)), Done)


def decided(end: recovery.RecoveryStep) -> Done:
    assert isinstance(end, recovery.End)
    return ended(end.verdict, reason=end.reason, error=end.error, ground=end.ground, detail=end.detail)


def given_up() -> recovery.RecoveryStep:
    waiting = Waiting(done=ended(Verdict.RAN), subtasks=True, timeout_s=60)
    tally = counting.added(Tally(), counting.SubtaskReport(sent={"a": Series(sent=3)}))
    return recovery._after_waiting(RUN, waiting, tally, NOW.replace(day=9))


KILLED = Attempt(n=1, r=0, host="h", pid=1, nonce="x", since=NOW, error="killed")
AUDIT = Audit(at=NOW, by="ann", via="cli", action="release", target="digest", reason="it hangs")
CASES = [
    (decided(recovery._late(RUN, Workers.GUARDED)), Ground.NOT_PUBLISHED, "refused"),
    (decided(recovery._late(replace(RUN, published=1), Workers.GUARDED)), Ground.NO_WORKER, ""),
    (decided(recovery._lost(RUN, KILLED, None, NOW)), Ground.OTHER, "killed"),
    (decided(given_up()), Ground.SUBTASKS, "3 of 3 subtasks have not reported"),
    (ended(Verdict.UNCLAIMED, reason=BROADCAST, ground=Ground.BROADCAST), Ground.BROADCAST, BROADCAST),
    (ended(Verdict.MISSED, reason=RESTORED, ground=Ground.RESTORED), Ground.RESTORED, RESTORED),
    (ended(Verdict.SKIPPED, reason=PAUSE, ground=Ground.PAUSED), Ground.PAUSED, PAUSE),
    (ended(Verdict.RELEASED, **released_by(AUDIT)), Ground.OPERATOR, "ann: it hangs"),
]


@pytest.mark.parametrize(("done", "ground", "detail"), CASES, ids=[each[1] for each in CASES])
def test_a_verdict_is_understood_from_its_fields_and_from_its_sentence(
    done: Done, ground: Ground, detail: str
) -> None:
    assert done.read_reason() == (ground, detail)
    assert replace(done, reason="in other words").read_reason()[0] is ground
    assert replace(done, ground="", detail=None).read_reason() == (ground, detail), (
        "as an old leader copies it"
    )


def test_what_a_user_wrote_is_not_taken_for_a_ground() -> None:
    assert ended(Verdict.FAILED, error="3 of 4 subtasks are mine").read_reason()[0] is Ground.OTHER
    assert ended(Verdict.SKIPPED, reason="lock 'a, once until b' is held").read_reason()[0] is Ground.OTHER


def test_a_ground_of_a_later_build_leaves_the_verdict_readable() -> None:
    done = ended(Verdict.SKIPPED, reason="it is a holiday", ground="holiday")
    assert done.read_reason() == (Ground.OTHER, "it is a holiday")


def test_a_success_stores_no_ground() -> None:
    assert b"ground" not in encode(ended(Verdict.RAN, ground=Ground.OTHER))


def test_a_summary_cuts_a_long_detail() -> None:
    last = add(JobSummary(), ended(Verdict.LOST, detail="x" * 2000)).last
    assert last
    assert last.read_reason()[1] == "x" * 499 + "…"
