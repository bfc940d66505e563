"""What an open run needs is decided only from what is known."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from jobguard.runs.records.run import Active, Attempt, Ground, Open, Verdict
from jobguard.runs.recovery import (
    LEASE_EXPIRED,
    AskWorkers,
    DoNothing,
    End,
    GiveWay,
    NoteUnguarded,
    Publish,
    RecoveryStep,
    Rerun,
    ResendPace,
    RunFacts,
    decide,
)
from jobguard.runs.restore import RESTORED
from jobguard.runs.state import RunState
from jobguard.runs.transaction_parts import Seen
from jobguard.runs.whereabouts import Workers

DUE = datetime(2026, 11, 24, 2, tzinfo=UTC)


def after(seconds: float) -> datetime:
    return DUE + timedelta(seconds=seconds)


def opened(**facts: Any) -> Open:
    return Open(**{"n": 1, "r": 0, "job": "j", "nominal": DUE, "task": "t", "deadline": after(3600), **facts})


def attempt(**facts: Any) -> Attempt:
    return Attempt(**{"n": 1, "r": 0, "host": "h1", "pid": 7, "nonce": "x", "since": DUE, **facts})


def needs(record: Open, now: float, **facts: Any) -> RecoveryStep:
    found = {name: Seen(each, 1) for name in ("active", "attempt") if (each := facts.pop(name, None))}
    found["begun"] = facts.pop("begun", False)
    known = {"workers": Workers.UNKNOWN, "from_backup": False, "busy": False}
    known |= {"maybe_sent": record.published > 0}
    return decide(RunState(Seen(record, 1), **found), RunFacts(now=after(now), **{**known, **facts}))


# --- the first publication ---


def test_a_run_that_was_never_published_is_published() -> None:
    assert needs(opened(), 0) == Publish(first=True)


def test_a_run_that_a_dead_beat_may_have_published_needs_an_answer_of_the_workers() -> None:
    """The beat noted that it was about to publish, and died before it could note the success."""
    record = opened(planner="dead")
    assert needs(record, 1, maybe_sent=True) == AskWorkers()
    assert needs(record, 1, maybe_sent=True, workers=Workers.GUARDED) == Publish(first=False)


def test_no_second_message_is_sent_if_the_run_could_start_twice() -> None:
    for record in (opened(planner="dead"), opened(published=1, published_at=DUE)):
        assert isinstance(needs(record, 600, maybe_sent=True, workers=Workers.NONE), DoNothing)
        assert needs(record, 600, maybe_sent=True, workers=Workers.MIXED) == NoteUnguarded()


def test_no_second_message_is_sent_after_the_unguarded_workers_are_gone() -> None:
    """After a roll-out, runs of the old workers look like runs whose message was lost."""
    record = opened(published=1, published_at=DUE, unguarded="w9@old")
    assert needs(record, 600, workers=Workers.GUARDED) == DoNothing()
    ended = needs(record, 3603, workers=Workers.GUARDED)
    assert isinstance(ended, End)
    assert ended.verdict is Verdict.UNCLAIMED


def test_workers_are_asked_soon_after_the_message_was_sent() -> None:
    record = opened(published=1, published_at=DUE)
    assert needs(record, 1) == DoNothing(after(30))
    assert needs(record, 2) == AskWorkers()


def test_a_run_waits_for_the_one_before_it() -> None:
    assert needs(opened(overlap="wait"), 5, busy=True) == DoNothing()
    assert needs(opened(overlap="wait"), 5, busy=True, workers=Workers.MIXED) == DoNothing()
    assert needs(opened(overlap="wait"), 5) == Publish(first=True)


def test_who_may_have_run_it_is_noted_before_its_turn_if_its_message_is_out() -> None:
    """It was sent without the store. By its turn, a worker without jobguard that has run it may be gone."""
    sent = opened(overlap="wait", published=1, published_at=DUE)
    assert needs(sent, 5, busy=True) == AskWorkers()
    assert needs(sent, 5, busy=True, workers=Workers.MIXED) == NoteUnguarded()
    assert needs(sent, 600, busy=True, workers=Workers.GUARDED) == DoNothing()
    noted = opened(overlap="wait", published=1, unguarded="w9@old")
    assert needs(noted, 5, busy=True) == needs(noted, 5, busy=True, workers=Workers.MIXED) == DoNothing()


# --- published, and nobody claims it ---


def test_an_unclaimed_message_is_sent_again_with_growing_pauses() -> None:
    waits = []
    for published in (1, 2, 3, 4, 5, 9):
        record = opened(published=published, published_at=DUE, deadline=after(86400))
        pause = next(
            s for s in range(0, 4000, 5) if needs(record, s, workers=Workers.GUARDED) == Publish(first=False)
        )
        waits.append(pause)
    assert waits == [30, 60, 120, 300, 600, 600]


def test_the_workers_are_asked_about_a_run_before_it_is_sent_again() -> None:
    record = opened(published=1, published_at=DUE)
    assert needs(record, 29, workers=Workers.UNASKED) == DoNothing(after(30))
    assert needs(record, 30, workers=Workers.UNASKED) == AskWorkers()


def test_a_message_that_a_worker_has_received_is_not_sent_again() -> None:
    """Each copy would use up a turn of the task's rate limit."""
    record = opened(published=1, published_at=DUE)
    assert all(isinstance(needs(record, s, workers=Workers.RECEIVED), DoNothing) for s in range(0, 3600, 100))
    assert needs(record, 3603, workers=Workers.RECEIVED) == needs(record, 3603, workers=Workers.GUARDED)


def test_a_message_that_waits_in_its_queue_is_never_sent_again() -> None:
    record = opened(published=1, published_at=DUE)
    assert all(isinstance(needs(record, s, workers=Workers.QUEUED), DoNothing) for s in range(0, 3600, 100))
    assert needs(record, 3603, workers=Workers.QUEUED) == needs(record, 3603, workers=Workers.GUARDED)
    expiring = opened(published=1, published_at=DUE, expires=after(40))
    assert needs(expiring, 40, workers=Workers.QUEUED) == needs(expiring, 40, workers=Workers.GUARDED)


def test_a_lost_retry_ends_when_it_expires_so_that_the_next_run_is_not_skipped() -> None:
    record = opened(r=1, published=1, published_at=DUE, retry_at=after(12), expires=after(15))
    assert needs(record, 16, workers=Workers.GUARDED) == DoNothing(after(17))
    assert needs(record, 17, workers=Workers.GUARDED).verdict is Verdict.EXPIRED
    assert isinstance(needs(record, 17, workers=Workers.RECEIVED), DoNothing)


def test_a_lost_message_is_replaced_at_once_when_a_worker_joins() -> None:
    record = opened(published=4, published_at=after(200))
    joined = {"joined_at": after(230)}
    assert needs(record, 231, workers=Workers.UNASKED, **joined) == AskWorkers()
    assert needs(record, 231, workers=Workers.GUARDED, **joined) == Publish(first=False)
    for place in (Workers.QUEUED, Workers.RECEIVED, Workers.PERHAPS):
        assert isinstance(needs(record, 231, workers=place, **joined), DoNothing)


@pytest.mark.parametrize("joined_s", [100, 9000], ids=["before the message", "by a wrong clock"])
def test_a_worker_that_has_not_just_joined_hastens_nothing(joined_s: int) -> None:
    record = opened(published=4, published_at=after(200))
    assert needs(record, 231, workers=Workers.GUARDED, joined_at=after(joined_s)) == DoNothing(after(500))


def test_a_message_that_a_stopping_worker_may_hold_is_replaced_within_seconds() -> None:
    record = opened(published=1, published_at=DUE)
    assert needs(record, 2, workers=Workers.GUARDED, a_worker_stops=True) == Publish(first=False)
    assert isinstance(needs(record, 2, workers=Workers.QUEUED, a_worker_stops=True), DoNothing)
    again = opened(published=2, published_at=DUE)
    assert needs(again, 2, workers=Workers.GUARDED, a_worker_stops=True) == DoNothing(after(60))


def test_a_message_that_an_unseen_worker_may_have_run_is_not_sent_again() -> None:
    record = opened(published=1, published_at=DUE)
    assert needs(record, 30, workers=Workers.VANISHED) == NoteUnguarded()
    assert needs(record, 3603, workers=Workers.VANISHED) == needs(record, 3603, workers=Workers.MIXED)


def test_a_message_from_a_queue_without_a_guarded_consumer_waits_for_one() -> None:
    record = opened(published=1, published_at=DUE)
    assert needs(record, 900, workers=Workers.UNSERVED) == DoNothing(after(905))
    assert needs(record, 3603, workers=Workers.UNSERVED) == needs(record, 3603, workers=Workers.MIXED)


def test_a_retry_that_is_gone_and_cannot_be_sent_again_gives_way_and_stays_open() -> None:
    for own_call, workers in ((False, Workers.VANISHED), (False, Workers.UNSERVED), (True, Workers.GUARDED)):
        record = opened(r=1, published=1, published_at=DUE, retry_at=after(60), own_call=own_call)
        assert needs(record, 89, workers=workers, begun=True) == DoNothing(after(90))
        assert needs(record, 90, workers=workers, begun=True) == GiveWay()
        assert isinstance(needs(record, 9000, workers=workers), DoNothing)
        assert isinstance(needs(record, 90, workers=Workers.QUEUED, begun=True), DoNothing)


def test_a_message_that_a_worker_may_have_is_sent_again_after_a_while() -> None:
    """It does not answer, or its queue does not empty. That may last, and the message may be lost."""
    record, pace = opened(published=1, published_at=DUE), ResendPace(perhaps_held=timedelta(seconds=50))
    assert isinstance(needs(record, 49, workers=Workers.PERHAPS, pace=pace), DoNothing)
    assert needs(record, 50, workers=Workers.PERHAPS, pace=pace) == Publish(first=False)
    assert isinstance(needs(record, 599, workers=Workers.PERHAPS), DoNothing)
    assert needs(record, 600, workers=Workers.PERHAPS) == Publish(first=False)


def test_a_run_that_no_worker_starts_in_time_is_late() -> None:
    record = opened(published=3, published_at=after(3500))
    assert needs(record, 3601, workers=Workers.GUARDED) == DoNothing(after(3620))
    assert needs(record, 3603) == AskWorkers()
    late = needs(record, 3603, workers=Workers.GUARDED)
    assert late == End(
        Verdict.LATE, "no worker started it before its start_deadline", ground=Ground.NO_WORKER, detail=""
    )


def test_the_verdict_says_if_an_unguarded_worker_may_have_run_it() -> None:
    ended = needs(opened(published=1, published_at=DUE), 3603, workers=Workers.MIXED)
    assert isinstance(ended, End)
    assert ended.verdict is Verdict.UNCLAIMED


def test_an_unguarded_worker_may_have_run_it_although_no_beat_noted_the_message() -> None:
    """The beat signed the run, and could not say whether the broker took its message."""
    for overlap in ("skip", "wait"):
        ended = needs(opened(planner="x", unguarded="w9@old", overlap=overlap), 3603, maybe_sent=True)
        assert isinstance(ended, End)
        assert ended.verdict is Verdict.UNCLAIMED


def test_the_verdict_says_if_no_worker_has_answered() -> None:
    """A worker without a guard may have run it, and been too busy to answer."""
    ended = needs(opened(published=1, published_at=DUE), 3603, workers=Workers.NONE)
    text = "no worker started it before its start_deadline"
    text += ", unless a worker without jobguard did and was too busy to answer"
    assert ended == End(Verdict.LATE, text, ground=Ground.NO_WORKER, detail="")


@pytest.mark.covers("B4")
def test_a_run_that_could_never_be_published_is_late_without_a_question() -> None:
    ended = needs(opened(), 3603)
    assert ended == End(
        Verdict.LATE,
        "it could not be published before its start_deadline",
        ground=Ground.NOT_PUBLISHED,
        detail="",
    )


def test_a_message_with_an_eta_is_not_missed_before_then() -> None:
    record = opened(published=1, published_at=DUE, eta=after(90))
    assert needs(record, 91) == DoNothing(after(120))
    assert needs(record, 92) == AskWorkers()
    assert needs(record, 119, workers=Workers.GUARDED) == DoNothing(after(120))
    assert needs(record, 120, workers=Workers.GUARDED) == Publish(first=False)


def test_a_run_ends_when_its_message_has_expired_and_no_worker_has_it() -> None:
    """A second message would expire with the first. And with `queue-one`, the run would block its job."""
    record = opened(published=1, published_at=DUE, expires=after(40))
    assert needs(record, 39, workers=Workers.GUARDED) == Publish(first=False)
    assert needs(record, 40, workers=Workers.RECEIVED) == DoNothing(after(45))
    ended = needs(record, 40, workers=Workers.GUARDED)
    assert ended == End(Verdict.EXPIRED, "its message expired before a worker started it")


# --- running, lost ---


def test_a_run_that_is_going_on_is_left_alone_however_late_it_is() -> None:
    active = Active(n=1, r=0, host="h1", pid=7, nonce="x", since=DUE)
    assert needs(opened(published=1), 99999, active=active, attempt=attempt()) == DoNothing()


def test_a_run_from_a_backup_is_missed_as_soon_as_its_lease_has_expired() -> None:
    record, active = opened(published=1, reruns=3), attempt().as_active()
    assert needs(record, 100, active=active, attempt=attempt(), from_backup=True) == DoNothing()
    assert needs(record, 100, attempt=attempt(), from_backup=True) == End(
        Verdict.MISSED, RESTORED, ground=Ground.RESTORED
    )


def test_a_lost_attempt_is_followed_at_once_then_later_and_later_then_never() -> None:
    pauses = []
    for lost in range(4):
        step = needs(opened(published=1, reruns=3, lost=lost), 100, attempt=attempt())
        pauses.append((step.not_before - after(100)).seconds if isinstance(step, Rerun) else step)
    assert pauses[:3] == [0, 10, 60]
    assert pauses[3] == End(
        Verdict.LOST, f"attempt 1 on h1 pid 7 was lost after 3 reruns: {LEASE_EXPIRED}", detail=LEASE_EXPIRED
    )


def test_a_job_that_must_not_repeat_is_lost_with_the_reason() -> None:
    ended = needs(opened(published=1), 5, attempt=attempt(error="signal 9"))
    assert ended == End(Verdict.LOST, "attempt 1 on h1 pid 7 was lost: signal 9", detail="signal 9")


def test_a_rerun_waits_for_its_pause_and_has_no_latest_start() -> None:
    record = opened(n=2, reruns=3, lost=1, not_before=after(4000))
    assert needs(record, 3990) == DoNothing(after(4000))
    assert needs(record, 4000) == Publish(first=True)


@pytest.mark.parametrize(
    ("facts", "what"),
    [
        ({"n": 2, "lost": 1, "not_before": after(100)}, "attempt 2"),
        ({"r": 1, "retry_at": after(100)}, "attempt 1 retry 1"),
    ],
)
def test_a_rerun_or_retry_that_no_worker_starts_is_lost_after_a_day(facts: dict[str, Any], what: str) -> None:
    """It counts as running, so no other run of the job may start while it is open."""
    record, day = opened(published=3, published_at=after(80_000), **facts), 24 * 3600
    assert needs(record, day + 99, workers=Workers.GUARDED) == Publish(first=False)
    assert needs(record, day + 101) == AskWorkers()
    for workers, known in (
        (Workers.GUARDED, ""),
        (Workers.NONE, ", unless a worker without jobguard did and was too busy to answer"),
    ):
        ended = needs(record, day + 101, workers=workers)
        assert ended == End(Verdict.LOST, f"no worker started {what} within a day{known}")
    ended = needs(record, day + 101, workers=Workers.MIXED)
    assert isinstance(ended, End)
    assert ended.verdict is Verdict.UNCLAIMED


@pytest.mark.parametrize(
    "facts", [{"n": 2, "lost": 1, "not_before": after(100)}, {"r": 1, "retry_at": after(100)}]
)
def test_a_rerun_or_retry_waits_for_as_long_as_a_worker_has_its_message(facts: dict[str, Any]) -> None:
    """The worker may have a backlog of more than a day."""
    week = 7 * 24 * 3600
    for unguarded in ("", "w9@old"):
        record = opened(published=3, published_at=after(80_000), unguarded=unguarded, **facts)
        assert needs(record, week, workers=Workers.UNASKED) == AskWorkers()
        assert isinstance(needs(record, week, workers=Workers.RECEIVED, received_at=after(week)), DoNothing)
    assert isinstance(needs(record, week, workers=Workers.PERHAPS), End), "a silent worker may never answer"


@pytest.mark.parametrize(
    "facts", [{"n": 2, "lost": 1, "not_before": after(100)}, {"r": 1, "retry_at": after(100)}]
)
def test_a_rerun_that_an_unguarded_worker_may_have_run_ends_sooner(
    facts: dict[str, Any],
) -> None:
    """That worker never writes a verdict, and the next run of the job must not wait a day for it."""
    record = opened(published=1, published_at=after(100), unguarded="w9@old", **facts)
    assert needs(record, 3699, workers=Workers.GUARDED) == DoNothing()
    ended = needs(record, 3731, workers=Workers.GUARDED)
    assert isinstance(ended, End)
    assert ended.verdict is Verdict.UNCLAIMED
    backfilled = opened(unguarded="w9@old", **{**facts, "deadline": after(9 * 86400)})
    assert isinstance(needs(backfilled, 86400 + 101, workers=Workers.GUARDED), End), (
        "its deadline lies long after its time"
    )


# --- retries ---


def test_a_retry_is_left_to_its_own_message() -> None:
    record = opened(r=1, published=1, published_at=DUE, retry_at=after(60))
    assert needs(record, 59, workers=Workers.GUARDED) == DoNothing(after(60))
    assert needs(record, 89, workers=Workers.GUARDED) == DoNothing(after(90))


def test_a_retry_whose_message_is_lost_is_sent_by_the_leading_beat() -> None:
    record = opened(r=1, published=1, published_at=DUE, retry_at=after(60))
    assert needs(record, 90, workers=Workers.GUARDED) == Publish(first=False)
    assert needs(record, 90, workers=Workers.MIXED) == NoteUnguarded()
    again = opened(r=1, published=2, published_at=after(90), retry_at=after(60))
    assert needs(again, 140, workers=Workers.GUARDED) == DoNothing(after(150))


def test_a_retry_has_no_latest_start() -> None:
    record = opened(r=1, published=1, published_at=DUE, retry_at=after(4000))
    assert needs(record, 3999) == DoNothing(after(4000))


def test_a_retry_with_other_arguments_is_never_sent_by_a_beat() -> None:
    record = opened(r=1, published=1, published_at=DUE, retry_at=after(60), own_call=True)
    assert needs(record, 62) == AskWorkers()
    assert needs(record, 62, workers=Workers.MIXED) == NoteUnguarded()
    assert isinstance(needs(record, 600, workers=Workers.GUARDED), DoNothing)


def test_a_retry_with_other_arguments_ends_when_its_message_has_expired() -> None:
    """Celery gives a retry the `expires` of the first message, which may be over before the body asks."""
    record = opened(r=1, published=1, published_at=DUE, retry_at=after(60), own_call=True, expires=after(40))
    assert needs(record, 90, workers=Workers.UNASKED) == AskWorkers()
    assert isinstance(needs(record, 90, workers=Workers.RECEIVED), DoNothing)
    ended = needs(record, 90, workers=Workers.GUARDED)
    assert ended == End(Verdict.EXPIRED, "its message expired before a worker started it")
