"""Where a message is follows from what the broker and the workers say, never from how long it has waited."""

from typing import Any

from jobguard.runs.whereabouts import MessageSearchResult, Workers, follow, whereabouts

QUEUED, LOST = Workers.QUEUED, Workers.GUARDED


def found(*looks: dict[str, Any], **always: Any) -> list[Workers | None]:
    """Return what the beat concludes after each look. They are ten seconds apart."""
    trail, states = None, []
    for number, facts in enumerate(looks):
        trail = follow(trail, MessageSearchResult(**{"at": 10.0 * number, **always, **facts}))
        states.append(whereabouts(trail))
    return states


def queue(length: int | None, **taken: int) -> dict[str, Any]:
    return {"length": length, "taken": taken}


def test_a_message_in_neither_its_queue_nor_a_worker_is_lost() -> None:
    assert found(queue(0)) == [LOST]
    assert found(queue(0), held=True) == [Workers.RECEIVED]
    assert found(queue(0), silent=True) == [Workers.PERHAPS]


def test_a_message_waits_for_as_long_as_its_queue_stands_still() -> None:
    """The workers are busy, or the queue has none."""
    assert set(found(*[queue(200, w1=5)] * 1000)) == {QUEUED}
    assert set(found(*[queue(1)] * 1000, silent=True)) == {QUEUED}


def test_a_message_is_lost_once_a_queue_that_is_never_empty_has_moved_past_it() -> None:
    looks = [queue(10, w1=900 + 3 * step, w2=2 * step) for step in range(7)]
    assert found(*looks) == [QUEUED] * 5 + [None, LOST]


def test_a_message_that_has_just_left_its_queue_may_be_with_a_worker_that_has_just_started() -> None:
    assert found(queue(1), queue(0), queue(0) | {"held": True}) == [QUEUED, None, Workers.RECEIVED]


def test_messages_that_came_later_do_not_hide_a_loss() -> None:
    assert found(queue(0), queue(5000)) == [LOST, LOST]
    assert found(queue(1, w1=0), queue(5000, w1=0), *[queue(9000, w1=2)] * 2)[-1] is LOST


def test_a_long_queue_that_was_purged_need_not_be_worked_off() -> None:
    looks = queue(9000, w1=0), queue(9000, w1=0), queue(3, w1=1), queue(3, w1=2), queue(3, w1=8)
    assert found(*looks, looks[-1]) == [QUEUED] * 4 + [None, LOST]


def test_what_a_worker_took_before_it_was_first_heard_does_not_count() -> None:
    assert set(found(queue(5), queue(5), queue(5, w1=700), queue(5, w1=701), queue(5, w1=0))) == {QUEUED}


def test_a_count_that_comes_late_does_not_pass_the_end_of_the_queue() -> None:
    """The worker took 300 messages, and then met a slow one. It reports them only at the next look."""
    assert set(found(queue(350, w1=0), queue(350, w1=0), queue(50, w1=0), queue(50, w1=300))) == {QUEUED}


def test_a_message_that_a_worker_returns_waits_in_its_queue_again() -> None:
    looks = queue(0, w1=0), queue(1, w1=0) | {"held": True}, queue(80, w1=0), queue(70, w1=10)
    assert found(*looks)[1:] == [Workers.RECEIVED, QUEUED, QUEUED]


def test_a_queue_of_unknown_length_may_hold_the_message() -> None:
    assert found(queue(None)) == [Workers.PERHAPS]
    assert found(queue(5), queue(5), queue(None)) == [QUEUED] * 3


def test_a_worker_that_reports_through_the_store_gets_time_to_do_so() -> None:
    assert found(queue(0), queue(0) | {"held": True}, held_lag_s=4) == [None, Workers.RECEIVED]
    assert found(queue(0), queue(0), held_lag_s=4) == [None, LOST]


def test_a_new_message_may_be_missing_from_the_length_of_an_sqs_queue() -> None:
    assert found(queue(0), queue(0), queue(1), *[queue(0)] * 2, length_lag_s=15) == [QUEUED] * 3 + [
        None,
        LOST,
    ]


def test_a_message_is_never_called_lost_if_an_unseen_worker_may_have_run_it() -> None:
    assert found(queue(1), queue(0), queue(0), sees_all=False) == [QUEUED, None, Workers.VANISHED]
    assert found(queue(0), sees_all=False, silent=True) == [Workers.NONE]
    assert found(queue(None), sees_all=False) == [Workers.NONE]


def test_a_message_that_has_left_a_queue_without_a_guarded_consumer_is_not_called_lost() -> None:
    """A worker without jobguard has that queue to itself, and is too busy to reply."""
    assert found(*[queue(0)] * 3, is_served=False) == [Workers.UNSERVED] * 3
    assert found(queue(None), is_served=False) == [Workers.UNSERVED]
    assert found(queue(1), is_served=False) == [QUEUED]


def test_a_message_is_lost_if_its_queue_had_a_guarded_consumer_or_gets_one() -> None:
    unserved = queue(0) | {"is_served": False}
    assert found(queue(0) | {"held": True}, unserved, unserved) == [Workers.RECEIVED, None, LOST]
    assert found(unserved, queue(0)) == [Workers.UNSERVED, LOST]
