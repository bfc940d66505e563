"""A run's account of its subtasks: how reports add up, when patience ends, and what is then known."""

import random
from dataclasses import replace as changed
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from jobguard.runs.records.encoding import encode
from jobguard.runs.records.subtasks import (
    Cause,
    Holding,
    Lookout,
    Origin,
    Series,
    Subtask,
    Tally,
    read_subtask,
)
from jobguard.runs.subtasks import counting
from jobguard.runs.subtasks.counting import (
    SubtaskEnd,
    SubtaskReport,
    added,
    concluded,
    has_too_many_failed,
    text,
)
from jobguard.runs.subtasks.patience import Sight, give_up_overdue, updated_lookout
from jobguard.runs.subtasks.transactions import with_report

START = datetime(2026, 1, 1, tzinfo=UTC)
ORIGIN = Origin(ns="default", job="digest", nominal="2026-01-01T00:00:00Z")
CALM = Lookout(since=START - timedelta(days=1), at=START)
SERVED = Sight(CALM, served={"mail"})


def after(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


def outcome(number: int, error: str = "", sender: str = "a", **more: Any) -> SubtaskEnd:
    subtask = Subtask(origin=ORIGIN, n=1, task_id=f"id-{sender}{number}", sender=sender, number=number)
    return SubtaskEnd(subtask, "send_mail", START, error, **more)


def series(sent: int = 3, **fields: Any) -> Series:
    return Series(**{"sent": sent, "task": "send_mail", "queue": "mail", "began": START} | fields)


def sent(count: int = 3, tolerated: str = "0", **fields: Any) -> Tally:
    return with_report(Tally(tolerated=tolerated), SubtaskReport({"a": series(count, **fields)}), None, START)


def reported(tally: Tally, seconds: float = 0, **report: Any) -> Tally:
    return with_report(tally, SubtaskReport(**report), None, after(seconds))


def settled(tally: Tally, seconds: float = 0) -> Tally:
    return concluded(tally, has_task_ended=True, now=after(seconds))


# --- counting ---


@pytest.mark.slow
def test_repeated_and_shuffled_reports_of_100000_subtasks_add_up_within_100_kb() -> None:
    draw = random.Random(1)
    fates = {(f"{n % 200:012x}", n // 200): draw.choice(("", "boom", None)) for n in range(100_000)}
    outcomes = [outcome(n, error, sender) for (sender, n), error in fates.items() if error is not None]
    outcomes += draw.sample(outcomes, 5000)
    draw.shuffle(outcomes)
    tally = added(Tally(), SubtaskReport({sender: series(500) for sender, _ in fates}))
    for start in (0, 40_000, 20_000, 0):
        tally = added(tally, SubtaskReport(ended=outcomes[start : start + 40_000]))
    expected = [list(fates.values()).count(each) for each in ("", "boom", None)]
    assert [tally.succeeded, tally.failed, tally.waiting] == expected
    assert [each.count for each in tally.errors] == [tally.failed]
    assert len(encode(tally)) < 100_000


@pytest.mark.parametrize("errors", [("", "boom"), ("boom", "")])
def test_a_failure_outranks_a_success_and_counts_the_sends_before_it(errors: tuple[str, str]) -> None:
    tally = Tally()
    for error in errors:
        tally = added(tally, SubtaskReport(ended=[outcome(9, error)]))
    assert (tally.sent, tally.succeeded, tally.failed) == (10, 0, 1)


@pytest.mark.parametrize("step", [1, -1])
def test_dropped_and_skipped_subtasks_are_counted_apart_in_any_order(step: int) -> None:
    """The pool process reports why a call did not run, and Celery reports the same call as a success."""
    news = [outcome(0, counting.DROPPED, cause=Cause.DROPPED), outcome(1, is_skipped=True)]
    fails_too = [outcome(2, is_skipped=True), outcome(2, "boom")]
    tally = sent(4)
    for each in [*news, *fails_too, *map(outcome, range(4)), *news][::step]:
        tally = reported(tally, ended=[each])
    assert text(tally) == "1 of 4 subtasks failed, 1 was dropped, and 1 was skipped"
    assert counting.by_task(tally) == {"send_mail": counting.Counts(sent=4, succeeded=1, undone=2)}
    assert tally.waiting == 0


def test_a_tally_stops_growing_and_still_counts_failures() -> None:
    names = range(counting.SERIES_MAX + 100)
    outcomes = [outcome(0, "".join(chr(97 + int(c)) for c in str(n)), str(n)) for n in names]
    tally = added(Tally(), SubtaskReport(ended=outcomes))
    assert (len(tally.senders), len(tally.errors)) == (counting.SERIES_MAX, counting.ERRORS_MAX)
    assert text(tally) == "2,100 of 2,100 subtasks failed, and the counts are incomplete"


def test_only_a_readable_header_of_the_message_itself_counts() -> None:
    header = encode(outcome(1).subtask).decode()
    assert read_subtask(header, "id-a1")
    assert not read_subtask(header, "another")
    for old, new in (('"number":1', '"number":-1'), ('"v":1', '"v":2'), ("2026-", ""), ("{", "")):
        assert not read_subtask(header.replace(old, new), "id-a1")


def test_the_steps_that_a_failure_cancels_fail_once() -> None:
    failure = outcome(0, "boom", cancels=("store", "notify"))
    tally = reported(sent(1), ended=[failure, failure])
    assert (text(tally), counting.reasons(tally)[0].error) == ("3 of 3 subtasks failed", "boom")


def test_a_share_is_judged_when_nothing_can_send_more_or_nothing_was_sent_for_long() -> None:
    tally = reported(sent(3, "1%"), ended=[outcome(0, "boom"), outcome(1)])
    assert [has_too_many_failed(settled(tally, seconds)) for seconds in (3599, 3600)] == [False, True]
    tally = reported(tally, ended=[outcome(2)])
    assert not has_too_many_failed(concluded(tally, has_task_ended=False, now=after(9000)))
    assert has_too_many_failed(settled(tally))


@pytest.mark.parametrize("is_sent", ["never", "before the parts report", "after that"])
def test_a_callback_that_is_never_sent_is_never_tolerated(is_sent: str) -> None:
    parts = [outcome(number, callback=("c", "report")) for number in range(3)]
    tally = reported(sent(3, "100"), callbacks={"c"} if is_sent.startswith("before") else set())
    tally = reported(tally, ended=parts[:2])
    assert not has_too_many_failed(settled(tally)), "the last part will send it"
    tally = settled(reported(tally, ended=parts, callbacks={"c"} if is_sent == "after that" else set()))
    assert has_too_many_failed(tally) is (is_sent == "never")
    assert text(tally) == ("1 of 4 subtasks failed" if is_sent == "never" else "3 of 3 subtasks succeeded")


def test_an_older_worker_may_have_sent_a_callback_unseen() -> None:
    ends = [outcome(0, callback=("c", "report")), outcome(0, sender="of an older worker")]
    assert not has_too_many_failed(settled(reported(sent(1), ended=ends)))


# --- patience ---


@pytest.mark.covers("subtasks_timeout")
@pytest.mark.parametrize(
    ("tally", "ends_s"),
    [
        (sent(), 3600),
        (sent(due=after(7200)), 10800),
        (reported(sent(), 1000, ended=[outcome(0)]), 4600),
        (reported(sent(), 5, retries={"a": after(7200)}), 10800),
        (reported(sent(), 1000, holders={"w": Holding(worker="w1")}), 3600),
        (sent(expires=after(60)), 70),
        (
            reported(
                sent(expires=after(60)),
                holders={"w": Holding(worker="w1", running=(("a", 0),), task_ids=("x",))},
            ),
            3600,
        ),
    ],
)
def test_patience_begins_when_a_subtask_is_due_or_one_has_reported(tally: Tally, ends_s: int) -> None:
    assert give_up_overdue(tally, SERVED, after(ends_s - 1)) == tally
    assert give_up_overdue(tally, SERVED, after(ends_s)).lost == tally.waiting


def test_the_steps_after_a_lost_step_are_lost_until_it_reports() -> None:
    tally = give_up_overdue(sent(1, "2", steps_after=2), SERVED, after(3600))
    assert (text(tally), has_too_many_failed(tally)) == ("3 of 3 subtasks were lost", True)
    assert text(reported(tally, ended=[outcome(0)])) == "1 of 1 subtask succeeded"
    assert (
        text(reported(tally, ended=[outcome(0, sender="of a killed worker")])) == "1 of 2 subtasks was lost"
    )


def test_a_distant_subtask_hides_no_lost_one() -> None:
    tally = reported(sent(), sent={"later": series(5, due=after(86400))})
    assert (
        text(give_up_overdue(tally, SERVED, after(3600)))
        == "3 of 8 subtasks were lost, and 5 are outstanding"
    )


@pytest.mark.parametrize(
    ("fields", "sight", "is_lost", "why"),
    [
        ({}, SERVED, True, "finished the work"),
        ({}, Sight(CALM, lengths={"mail": 3}), True, "no worker consumes queue 'mail'"),
        ({"expires": after(60)}, Sight(CALM, lengths={"mail": 0}), True, "expired"),
        ({}, Sight(CALM, lengths={"mail": 0}), False, "cannot see"),
        ({}, Sight(updated_lookout(CALM, ["mail"], START), lengths={"mail": 3}), False, "may be consuming"),
        ({}, changed(SERVED, lookout=updated_lookout(CALM, [""], START)), False, "may be consuming"),
        ({}, changed(SERVED, lookout=updated_lookout(CALM, ["other"], START)), True, "finished the work"),
        ({"queue": ""}, changed(SERVED, lookout=updated_lookout(CALM, ["other"], START)), False, "its queue"),
        (
            {},
            changed(
                SERVED, lookout=updated_lookout(updated_lookout(CALM, ["mail"], after(-9)), [], after(9))
            ),
            False,
            "was",
        ),
        (
            {},
            changed(
                SERVED, lookout=updated_lookout(updated_lookout(CALM, ["mail"], after(-9)), [], after(-5))
            ),
            True,
            "no",
        ),
        ({}, changed(SERVED, lookout=replace(CALM, since=after(9))), False, "before a beat began"),
        ({"began": None}, SERVED, False, "has no jobguard"),
    ],
)
def test_a_silent_subtask_is_lost_only_if_no_worker_could_have_done_it_unseen(
    fields: dict[str, Any], sight: Sight, is_lost: bool, why: str
) -> None:
    tally = give_up_overdue(sent(**fields), sight, after(3600))
    assert (tally.lost, tally.unreported) == ((3, 0) if is_lost else (0, 3))
    assert why in tally.senders["a"].why
    late = reported(tally, ended=[outcome(0), outcome(1), outcome(2, "boom")])
    assert (late.succeeded, late.failed, late.lost, late.unreported, late.waiting) == (2, 1, 0, 0, 0)


def test_expiry_proves_nothing_about_a_subtask_that_a_dead_worker_may_have_finished() -> None:
    holding = Holding(worker="w1", running=(("a", 0),), task_ids=("x",), acks_late=("send_mail",))
    tally = reported(sent(1, expires=after(30)), holders={"w": holding})
    tally = give_up_overdue(tally, changed(SERVED, dead={"w"}), after(45))
    assert tally.waiting == give_up_overdue(tally, SERVED, after(3645)).unreported == 1


def test_a_subtask_that_its_worker_cannot_follow_is_not_lost() -> None:
    tally = give_up_overdue(reported(sent(), doubts={"a": "it runs in batches"}), SERVED, after(3600))
    assert (tally.lost, tally.unreported, tally.senders["a"].why) == (0, 3, "it runs in batches")


@pytest.mark.parametrize("acks_late", [False, True])
def test_a_dead_worker_loses_only_what_the_broker_does_not_deliver_again(acks_late: bool) -> None:
    late = ("send_mail",) * acks_late
    holding = Holding(
        worker="w1", running=(("a", 0), ("a", 1)), task_ids=("x", "y"), acks_late=late, redelivery_s=3600
    )
    tally = reported(sent(), holders={"w": holding}, ended=[outcome(1)])
    tally = give_up_overdue(tally, changed(SERVED, dead={"w"}), after(40))
    assert (tally.lost, tally.waiting) == ((0, 2) if acks_late else (1, 1))
    assert [each.task_ids for each in counting.reasons(tally)] == ([] if acks_late else [["x"]])
    assert give_up_overdue(tally, SERVED, after(7239)) == tally
    tally = give_up_overdue(tally, SERVED, after(7240))
    assert (tally.lost, tally.unreported) == ((0, 2) if acks_late else (2, 0))
