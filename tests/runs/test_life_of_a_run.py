"""The life of a run, on both stores: who may do what, only once, also after a lost answer."""

import uuid
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

from jobguard.client import Client
from jobguard.runs import beat_transactions, claim_endings, claims
from jobguard.runs.claim_endings import ClaimGone
from jobguard.runs.claims import Claimed, RejectionReason
from jobguard.runs.keys import Keys, Occurrence, run_key, task_id
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.header import header, read_header
from jobguard.runs.records.operator import Audit
from jobguard.runs.records.run import Active, Attempt, Done, Open, Verdict, Waiting
from jobguard.runs.records.schedule import Cursor
from jobguard.runs.summary import trimming
from jobguard.runs.transaction_parts import Deposed, Moved, Transaction, Written
from tests.runs.world import TWO, World, retry


@pytest.fixture
def world(client: Client) -> World:
    return World(client)


# --- formats ---


def test_keys_hold_any_name_and_give_it_back() -> None:
    keys = Keys("my/space")
    occurrence = Occurrence('tasks.send("a/b") %2F ü', TWO + timedelta(microseconds=250_000))
    for key in (keys.open(occurrence), keys.active(occurrence), keys.attempt(occurrence, 12, 3)):
        assert keys.occurrence(key) == occurrence
    assert keys.open(Occurrence("a", TWO)) == b"/jobguard/my%2Fspace/open/a/2026-11-24T02:00:00Z"


def test_an_open_record_begins_with_version_attempt_and_retry() -> None:
    """A claim compares these bytes, so no field may ever be put before or between them."""
    record = Open(n=3, r=2, job="a", nominal=TWO, task="t", published=5, lost=2)
    assert encode(record).startswith(b'{"v":1,"n":3,"r":2,"job":')


def test_a_record_of_an_unknown_version_is_not_guessed_at() -> None:
    with pytest.raises(msgspec.ValidationError):
        decode(b'{"v":2,"nominal":"2026-11-24T02:00:00Z","nonce":"x"}', Cursor)


def test_a_record_with_fields_of_later_code_is_read() -> None:
    assert decode(b'{"v":1,"nominal":"2026-11-24T02:00:00Z","nonce":"x","later":1}', Cursor).nonce == "x"


def test_a_header_is_read_back_and_a_foreign_one_is_none() -> None:
    occurrence = Occurrence("a", TWO)
    read = read_header(header("ns", occurrence, 2, "allow"))
    assert read is not None
    assert (read.occurrence, read.n, read.ns, read.overlap) == (occurrence, 2, "ns", "allow")
    for foreign in (None, {}, "x", {"v": 2, "job": "a", "nominal": "2026-11-24T02:00:00Z", "n": 1}):
        assert read_header(foreign) is None
    assert read_header({"v": 1, "job": "a", "nominal": "yesterday", "n": 1}) is None


def test_task_ids_and_keys_of_runs_are_the_uuids_that_released_builds_derive() -> None:
    released = uuid.UUID("6ba6d1f5-6d9f-5b0e-9a4f-0f2b5d8f4c11")
    for number in range(50):
        run = Occurrence(f"größe {number}", datetime(2025, 3, 1, 2, tzinfo=UTC))
        name = f"shop\n{run.job}\n2025-03-01T02:00:00Z"
        assert task_id("shop", run, 2) == str(uuid.uuid5(released, f"{name}\n2"))
        assert run_key("shop", run) == str(uuid.uuid5(released, f"{name}\nkey"))


def test_task_ids_differ_only_by_namespace_job_time_and_attempt() -> None:
    occurrence = Occurrence("a", TWO)
    ids = {
        task_id("x", occurrence, 1),
        task_id("y", occurrence, 1),
        task_id("x", occurrence, 2),
        task_id("x", Occurrence("b", TWO), 1),
        task_id("x", Occurrence("a", TWO + timedelta(seconds=1)), 1),
    }
    assert len(ids) == 5
    assert task_id("x", Occurrence("a", TWO), 1) in ids


# --- planning ---


def test_a_run_is_planned_once_even_if_the_answer_is_lost(world: World) -> None:
    record = Open(n=1, r=0, job="j", nominal=TWO, task="t")
    step = beat_transactions.plan(
        world.keys, world.fence, "j", Cursor(nominal=TWO, nonce="a"), 0, [record], []
    )
    assert isinstance(world.do_twice(step), Written)


@pytest.mark.covers("P3")
def test_two_leading_beats_plan_a_run_once(world: World) -> None:
    world.plan()
    record = Open(n=1, r=0, job=world.occurrence.job, nominal=TWO, task="t")
    cursor = Cursor(nominal=TWO, nonce="other")
    again = beat_transactions.plan(world.keys, world.fence, record.job, cursor, 0, [record], [])
    assert world.do(again) == Moved()


def test_a_deposed_leader_plans_publishes_and_reopens_nothing(world: World) -> None:
    planned, old = world.plan(), world.fence
    world.elect()
    record = Open(n=1, r=0, job=world.occurrence.job, nominal=TWO + timedelta(minutes=1), task="t")
    cursor = Cursor(nominal=record.nominal, nonce="z")
    steps: list[Transaction[Any]] = [
        beat_transactions.plan(world.keys, old, record.job, cursor, world.cursor_mod, [record], []),
        beat_transactions.mark_published(world.keys, old, planned, TWO),
        beat_transactions.reopen(world.keys, old, planned, attempt=None, not_before=TWO),
        beat_transactions.close(world.keys, old, planned, world.done()),
    ]
    assert [world.do(step) for step in steps] == [Deposed()] * 4
    assert not world.do(trimming.trim(world.keys, old, [world.occurrence]))
    assert world.open() == planned


def test_a_full_plan_fits_into_one_transaction(world: World) -> None:
    opens = [Open(n=1, r=0, job="j", nominal=TWO + timedelta(hours=i), task="t") for i in range(50)]
    dones = [world.done(minute=i + 1) for i in range(61)]
    cursor = Cursor(nominal=TWO, nonce="full")
    assert isinstance(
        world.do(beat_transactions.plan(world.keys, world.fence, "j", cursor, 0, opens, dones)), Written
    )


# --- claiming ---


def test_the_first_delivery_runs_and_the_second_learns_where(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    active = world.client.get(world.keys.active(world.occurrence))
    assert active is not None
    assert (active.create_revision, active.lease) == (claimed.token, world.lease)
    rejected = world.rejected("n2")
    assert rejected.reason is RejectionReason.RUNNING
    assert (rejected.text, rejected.token) == ("already running on h1 pid 7", claimed.token)


def test_a_claim_whose_answer_was_lost_is_recognised(world: World) -> None:
    world.plan()
    step = claims.claim(world.keys, world.occurrence, world.attempt("n1"), lease=world.lease)
    assert isinstance(world.do_twice(step), Claimed)


def test_a_claim_whose_lease_has_expired_since_is_rejected(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    world.client.delete(world.keys.active(world.occurrence))
    rejected = world.rejected("n1")
    assert (rejected.reason, rejected.token) == (RejectionReason.CLAIMED, claimed.token)


def test_a_run_that_was_never_planned_does_not_start(world: World) -> None:
    assert world.rejected("n1").reason is RejectionReason.UNKNOWN


def test_a_late_delivery_gets_the_record_of_the_completed_run(world: World) -> None:
    world.plan()
    world.finish(world.claimed("n1"))
    rejected = world.rejected("n2")
    assert rejected.reason is RejectionReason.DONE
    assert rejected.done
    assert rejected.done.verdict is Verdict.RAN


def test_a_pool_process_that_was_given_up_can_claim_no_more(world: World) -> None:
    world.plan()
    world.client.delete(world.keys.child(world.lease, "c1"))
    assert world.rejected("n1").reason is RejectionReason.CHILD


@pytest.mark.parametrize("noted", [False, True])
def test_notes_of_the_leading_beat_do_not_stop_a_claim(world: World, noted: bool) -> None:
    opened = world.plan()
    if noted:
        world.do(beat_transactions.mark_published(world.keys, world.fence, opened, TWO))
    assert world.claimed("n1").open.record.published == int(noted)


def test_attempt_one_is_not_attempt_ten(world: World) -> None:
    """The claim compares bytes, and those of 1 must not match those of 10."""
    opened = world.plan()
    for _ in range(9):
        world.do(beat_transactions.reopen(world.keys, world.fence, opened, attempt=None, not_before=TWO))
        opened = world.open()
    assert opened.record.n == 10
    assert world.rejected("n1", n=1).reason is RejectionReason.SUPERSEDED
    world.claimed("n1", n=10)


# --- overlap ---


def test_another_run_of_the_job_is_rejected_and_learns_which_one_runs(world: World) -> None:
    world.plan(0)
    world.plan(1)
    claimed = world.claimed("n1", minute=0)
    rejected = world.rejected("n2", minute=1)
    assert (rejected.reason, rejected.token) == (RejectionReason.OVERLAP, claimed.token)
    assert rejected.text == "2026-11-24T02:00:00Z is running on h1 pid 7 since 2026-11-24T02:00:00Z"
    skipped = msgspec.structs.replace(world.done("n2", Verdict.SKIPPED, minute=1), reason=rejected.text)
    assert skipped.run_in_the_way == rejected.other == world.occurrence, "as release 0.1.0 has written it"
    reworded = msgspec.structs.replace(skipped, reason="busy", blocked_by=TWO)
    assert decode(encode(reworded), Done).run_in_the_way == world.occurrence


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0)])
def test_runs_of_a_job_do_not_overlap_whichever_is_older(world: World, first: int, second: int) -> None:
    world.plan(0)
    world.plan(1)
    world.claimed("n1", minute=first)
    assert world.rejected("n2", minute=second).reason is RejectionReason.OVERLAP


@pytest.mark.covers("overlap")
def test_with_allow_both_run(world: World) -> None:
    world.plan(0)
    world.plan(1)
    world.claimed("n1", minute=0, overlap="allow")
    world.claimed("n2", minute=1, overlap="allow")


def test_a_job_whose_name_begins_like_another_does_not_overlap_with_it(world: World) -> None:
    world.plan()
    world.claimed("n1")
    world.occurrence, world.cursor_mod = Occurrence(world.occurrence.job + "s", TWO), 0
    world.plan()
    world.claimed("n2")


def test_a_pending_retry_and_a_pending_rerun_count_as_running(world: World) -> None:
    world.plan(0)
    world.plan(1)
    claimed = world.claimed("n1")
    world.do(retry(world, claimed))
    assert world.rejected("n2", minute=1).reason is RejectionReason.OVERLAP
    second = world.claimed("n3", r=1)
    world.client.delete(world.keys.active(world.occurrence))  # the lease lapsed
    assert world.rejected("n2", minute=1).reason is RejectionReason.OVERLAP
    world.do(beat_transactions.reopen(world.keys, world.fence, world.open(), attempt=None, not_before=TWO))
    assert world.rejected("n2", minute=1).reason is RejectionReason.OVERLAP
    assert isinstance(world.finish(second), ClaimGone)
    world.finish(world.claimed("n4", n=2), "n4")
    world.claimed("n2", minute=1)


def test_a_run_that_waits_for_its_turn_is_unpublished_whoever_changes_it_meanwhile(world: World) -> None:
    world.plan(0)
    claimed, waits = world.claimed("n1"), world.plan(1, overlap="wait", planner="beat")
    rejected = world.rejected("n2", minute=1).waiting
    assert rejected == waits
    world.do(beat_transactions.mark_published(world.keys, world.fence, waits, TWO))
    now = world.do(claims.wait(world.keys, rejected))
    assert now is not None
    assert now.record.published == 1
    assert world.do_twice(claims.wait(world.keys, now)) is None
    world.finish(claimed)
    opened = world.claimed("n2", minute=1).open.record
    assert (opened.published, opened.planner) == (0, "")


def test_a_skip_is_settled_once_with_its_reason(world: World) -> None:
    world.plan(0)
    world.plan(1)
    world.claimed("n1")
    second = Occurrence(world.occurrence.job, TWO + timedelta(minutes=1))
    done = world.done("n2", Verdict.SKIPPED, minute=1)
    assert world.do(claims.settle(world.keys, second, 1, 0, done))
    assert not world.do(claims.settle(world.keys, second, 1, 0, done))
    assert world.read(world.keys.done(second), Done) == done
    assert world.exists(world.keys.running(world.occurrence))


def test_a_run_that_has_started_cannot_be_skipped(world: World) -> None:
    world.plan()
    world.claimed("n1")
    done = world.done("n2", Verdict.EXPIRED)
    assert not world.do(claims.settle(world.keys, world.occurrence, 1, 0, done))


# --- the end of a run ---


def test_a_run_completes_once(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    step = claim_endings.finish(world.keys, world.occurrence, token=claimed.token, done=world.done())
    assert isinstance(world.do_twice(step), Written)
    for gone in (world.keys.open, world.keys.active, world.keys.running):
        assert not world.exists(gone(world.occurrence))


def test_the_attempt_keeps_the_traceback_of_a_failed_task(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    kv = world.client.get(world.keys.attempt(world.occurrence, 1))
    assert kv
    step = claim_endings.finish(
        world.keys,
        world.occurrence,
        token=claimed.token,
        done=world.done(),
        attempt=decode(kv.value, Attempt),
        traceback="it failed here",
    )
    assert isinstance(world.do_twice(step), Written)
    kv = world.client.get(world.keys.attempt(world.occurrence, 1))
    assert kv
    assert decode(kv.value, Attempt).traceback == "it failed here"


@pytest.mark.covers("P4")
def test_a_late_holder_cannot_complete(world: World) -> None:
    """Its lease has expired, and attempt 2 runs. So its token is rejected, and nothing is written."""
    world.plan()
    late = world.claimed("n1")
    world.client.delete(world.keys.active(world.occurrence))
    world.do(beat_transactions.reopen(world.keys, world.fence, world.open(), attempt=None, not_before=TWO))
    now = world.claimed("n2", n=2)
    assert now.token > late.token
    assert world.finish(late) == ClaimGone(world.attempt("n2", n=2).as_active())
    assert isinstance(world.finish(now, "n2"), Written)


@pytest.mark.parametrize(
    ("verdict", "recorded"),
    [
        (Verdict.RAN, Verdict.UNRECORDED),
        (Verdict.FAILED, Verdict.UNRECORDED),
        (Verdict.SKIPPED, Verdict.SKIPPED),
    ],
)
def test_only_a_body_makes_a_late_verdict_unrecorded(
    world: World, verdict: Verdict, recorded: Verdict
) -> None:
    """A run whose task had to wait for its key may lose its claim meanwhile, and then be skipped."""
    world.plan()
    late = world.claimed("n1")
    world.client.delete(world.keys.active(world.occurrence))
    attempt = world.read(world.keys.attempt(world.occurrence, 1), Attempt)
    step = claim_endings.finish(
        world.keys, world.occurrence, token=late.token, done=world.done(verdict=verdict), attempt=attempt
    )
    assert isinstance(world.do(step), Written if recorded is verdict else ClaimGone)
    done = world.read(world.keys.done(world.occurrence), Done)
    assert done is not None
    assert done.verdict is recorded


def test_the_claim_of_a_dead_process_is_freed_with_the_reason(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    attempt = msgspec.structs.replace(world.attempt("n1"), outcome="lost", ended=TWO, error="killed")
    assert world.do(claim_endings.abandon(world.keys, world.occurrence, token=claimed.token, attempt=attempt))
    assert not world.do(
        claim_endings.abandon(world.keys, world.occurrence, token=claimed.token, attempt=attempt)
    )
    assert not world.exists(world.keys.active(world.occurrence))
    assert world.read(world.keys.attempt(world.occurrence, 1), Attempt) == attempt


# --- retries ---


def test_a_retry_waits_until_the_attempt_before_hands_over(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    assert world.rejected("n2", r=1).reason is RejectionReason.PREDECESSOR
    assert isinstance(world.do_twice(retry(world, claimed)), Written)
    successor = world.claimed("n2", r=1)
    assert successor.token > claimed.token
    assert successor.open.record.retry_at == TWO
    assert world.rejected("n3", r=0).reason is RejectionReason.CLAIMED  # the first message, delivered again


def test_a_lost_answer_to_a_hand_over_is_resolved_even_after_the_retry_ran(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    step = retry(world, claimed)
    world.do(step)
    world.finish(world.claimed("n2", r=1), "n2")
    assert isinstance(world.do(step), Written)


def test_a_note_of_the_leader_between_claim_and_retry_does_no_harm(world: World) -> None:
    """A worker claims the run before the beat has noted that it has published it."""
    opened = world.plan()
    claimed = world.claimed("n1")
    world.do(beat_transactions.mark_published(world.keys, world.fence, opened, TWO))
    assert isinstance(world.do(retry(world, claimed)), Written)
    assert world.open().record.r == 1


def test_a_retry_goes_on_though_the_lease_of_its_worker_has_expired(world: World) -> None:
    """The store was away when the task asked for the retry."""
    world.plan()
    claimed = world.claimed("n1")
    world.client.delete(world.keys.active(world.occurrence))
    assert isinstance(world.do_twice(retry(world, claimed)), Written)
    world.claimed("n2", r=1)


def test_a_retry_of_an_attempt_that_was_lost_meanwhile_is_superseded(world: World) -> None:
    """Celery's retry() publishes before it raises.

    If the process is killed in between, no attempt hands over.
    """
    world.plan()
    claimed = world.claimed("n1")
    world.client.delete(world.keys.active(world.occurrence))
    world.do(beat_transactions.reopen(world.keys, world.fence, world.open(), attempt=None, not_before=TWO))
    assert world.rejected("n2", r=1).reason is RejectionReason.SUPERSEDED
    assert isinstance(world.do(retry(world, claimed)), ClaimGone)


# --- retries of what ran without a claim: in a roll-out, or while the store was away ---


def test_the_retry_of_an_unguarded_attempt_moves_the_run_to_itself(world: World) -> None:
    world.plan(unguarded="w9@old", published=1)
    rejected = world.rejected("n1", r=2)
    assert rejected.reason is RejectionReason.PREDECESSOR
    attempt = world.attempt("n1", r=2)
    claimed = world.do_twice(
        claims.claim(
            world.keys, world.occurrence, attempt, lease=world.lease, earlier_retry=rejected.earlier_retry
        )
    )
    assert isinstance(claimed, Claimed)
    assert claimed.open == world.open()
    record = claimed.open.record
    assert (record.r, record.retry_at, record.unguarded, record.own_call) == (2, TWO, "", True)
    assert world.rejected("n2").reason is RejectionReason.CLAIMED  # the first message, delivered again
    assert isinstance(world.do(retry(world, claimed, r=2)), Written)
    world.finish(world.claimed("n3", r=3), "n3")


def test_a_claim_keeps_what_the_leading_beat_has_noted_since(world: World) -> None:
    opened = world.plan()
    earlier_retry = world.rejected("n1", r=1).earlier_retry
    world.do(beat_transactions.mark_published(world.keys, world.fence, opened, TWO))
    rejected = world.rejected("n1", r=1, earlier_retry=earlier_retry)
    assert rejected.reason is RejectionReason.PREDECESSOR
    assert world.claimed("n1", r=1, earlier_retry=rejected.earlier_retry).open.record.published == 1


def test_an_attempt_that_was_claimed_hands_over_by_itself(world: World) -> None:
    """A copy of the retry's message came before. If the lease has expired, the leading beat decides."""
    world.plan()
    earlier_retry = world.rejected("n2", r=1).earlier_retry
    claimed = world.claimed("n1")
    rejected = world.rejected("n2", r=1, earlier_retry=earlier_retry)
    assert (rejected.reason, rejected.earlier_retry) == (RejectionReason.PREDECESSOR, None)
    assert isinstance(world.do(retry(world, claimed)), Written)
    rejected = world.rejected("n2", r=1, earlier_retry=earlier_retry)
    assert (rejected.reason, rejected.earlier_retry) == (RejectionReason.PREDECESSOR, None)
    world.claimed("n2", r=1)
    world.client.delete(world.keys.active(world.occurrence))
    earlier_retry = world.rejected("n3", r=2).earlier_retry
    assert earlier_retry is not None
    assert world.rejected("n3", r=2, earlier_retry=earlier_retry).reason is RejectionReason.PREDECESSOR


def test_the_retry_of_an_unguarded_attempt_does_not_overlap(world: World) -> None:
    world.plan(0)
    world.plan(1)
    earlier_retry = world.rejected("n1", r=1).earlier_retry
    other = world.claimed("n2", minute=1)
    for known in (None, earlier_retry):
        rejected = world.rejected("n1", r=1, earlier_retry=known)
        assert (rejected.reason, rejected.token) == (RejectionReason.OVERLAP, other.token)


# --- the leader finds one lost ---


def test_attempt_two_is_opened_once_and_only_while_nothing_is_active(world: World) -> None:
    world.plan()
    world.claimed("n1")
    opened = world.open()
    step = beat_transactions.reopen(
        world.keys, world.fence, opened, attempt=world.attempt("n1"), not_before=TWO + timedelta(seconds=10)
    )
    assert world.do(step) == Moved()
    world.client.delete(world.keys.active(world.occurrence))
    assert isinstance(world.do_twice(step), Written)
    record = world.open().record
    assert (record.n, record.r, record.lost, record.published, record.planner) == (2, 0, 1, 0, "")


def test_the_leading_beat_cannot_end_a_run_that_was_just_claimed(world: World) -> None:
    opened = world.plan()
    world.claimed("n1")
    late = beat_transactions.close(world.keys, world.fence, opened, world.done("x", Verdict.LATE))
    assert world.do(late) == Moved()
    assert world.exists(world.keys.active(world.occurrence))


def test_no_worker_starts_a_run_that_the_leading_beat_has_ended(world: World) -> None:
    opened = world.plan()
    step = beat_transactions.close(world.keys, world.fence, opened, world.done("x", Verdict.LATE))
    assert isinstance(world.do_twice(step), Written)
    assert world.rejected("n1").reason is RejectionReason.DONE


@pytest.mark.covers("P14")
def test_trimmed_history_lets_nothing_run_again(world: World) -> None:
    world.plan()
    world.finish(world.claimed("n1"))
    assert world.do(trimming.trim(world.keys, world.fence, [world.occurrence]))
    assert not world.exists(world.keys.attempt(world.occurrence, 1))
    assert world.rejected("n2").reason is RejectionReason.UNKNOWN


# --- by hand ---


def released(world: World, token: int, done: Done | None) -> Any:
    audit = Audit(at=TWO, by="ada", action="release", target=world.occurrence.job, reason="stuck")
    return claim_endings.release(
        world.keys, world.open(), token=token, audit=audit, nonce="a1", done=done, attempt=world.attempt("n1")
    )


@pytest.mark.covers("P8")
def test_an_operator_ends_a_run_and_the_audit_entry_shares_the_transaction(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    assert world.do_twice(released(world, claimed.token, world.done("a1", Verdict.RELEASED)))
    assert world.exists(world.keys.audit(TWO, "a1"))
    assert isinstance(world.finish(claimed), ClaimGone)
    assert world.client.time_to_live(world.lease).TTL > 0


@pytest.mark.covers("P8")
def test_an_operator_who_saw_an_older_holder_changes_nothing(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    assert not world.do(released(world, claimed.token - 1, None))
    assert not world.exists(world.keys.audit(TWO, "a1"))
    assert isinstance(world.finish(claimed), Written)


def test_an_operator_may_have_it_run_again(world: World) -> None:
    world.plan()
    claimed = world.claimed("n1")
    assert world.do(released(world, claimed.token, None))
    assert isinstance(world.finish(claimed), ClaimGone)
    assert world.open().record.n == 2
    world.claimed("n2", n=2)


def test_active_is_what_the_pages_show(world: World) -> None:
    world.plan()
    world.claimed("n1")
    active = world.read(world.keys.active(world.occurrence), Active)
    assert active
    assert active.holder == "h1 pid 7"


# --- waiting after the task has ended ---


@pytest.mark.parametrize("is_workflow", [False, True])
def test_a_run_is_held_open_once_and_its_task_does_not_start_again(world: World, is_workflow: bool) -> None:
    keys, run, done = world.keys, world.plan(expires=TWO).record.occurrence, world.done()
    world.plan(minute=1)
    claimed, done = world.claimed("n1"), msgspec.structs.replace(done, n=1, result="42")
    world.client.put(keys.checkpoint(run), b"{}")
    waiting = Waiting(done=done, workflow=is_workflow, subtasks=not is_workflow, timeout_s=60)
    kept_open = claim_endings.waiting_record(claimed.open.record, waiting, TWO)
    step = claim_endings.finish(
        keys,
        run,
        token=claimed.token,
        done=done,
        attempt=world.attempt("n1"),
        has_checkpoint=True,
        kept_open=kept_open,
    )
    assert isinstance(world.do_twice(step), Written)
    assert (world.open().record, kept_open.expires, world.exists(keys.done(run))) == (kept_open, None, False)
    assert world.exists(keys.checkpoint(run)) is is_workflow, "a repeat must send the subtasks again"
    assert world.rejected("n2").done == (None if is_workflow else done), "a redelivery passes the result on"
    assert isinstance(world.claim("n3", minute=1), Claimed) is is_workflow

    assert isinstance(world.do(beat_transactions.close(keys, world.fence, world.open(), done)), Written)
    assert not world.exists(keys.checkpoint(run))
    assert not world.client.prefix(keys.prefix("unanswered")).kvs
