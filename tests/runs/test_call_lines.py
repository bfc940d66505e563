"""Which waiting call gets the next slot. tests/simulation/test_lines.py has the faults."""

import itertools
from datetime import UTC, datetime, timedelta

import pytest

from jobguard.runs.call_lines import PASSES_ON_S, UNUSED_MAX_S, Lines, Ticket, WaitingCall
from jobguard.runs.call_rates import Limit, QueueRoom
from jobguard.runs.keys import Keys
from jobguard.runs.records.waiting_calls import CallBacklog, added_up


class Worker:
    """The lines of one worker, and a store in which each key has one slot."""

    def __init__(self, size: int = 3) -> None:
        numbers = itertools.count()
        self.lines = Lines[str](Keys("test"), lambda: str(next(numbers)))
        self.size = size
        self.now = 0.0
        self.queues: dict[str, list[bytes]] = {}
        self.running: dict[str, Ticket[str]] = {}
        self.requests = 0

    def add(self, *names: str, priority: int = 0, is_run: bool = False) -> list[WaitingCall[str]]:
        """The first letter of a call's name is its key."""
        calls = [WaitingCall(name, name[0], Limit(1), self.now, priority, is_run) for name in names]
        for call in calls:
            self.lines.add(call)
        return calls

    def work(self, seconds: float = 0.0) -> list[str]:
        """Let time pass, and return the calls that run then."""
        self.now += seconds
        while True:
            while start := self.lines.next_start(self.now, self.size):
                self.running[start[0].message] = start[1]
            if not (request := self.lines.next_round(self.now, 1, self.size)):
                return list(self.running)
            self.requests += 1
            for ticket in request.deletes:
                self.queues[ticket.name].remove(ticket.place)
            for ticket in request.writes:
                self.queues.setdefault(ticket.name, []).append(ticket.place)
            self.lines.learn(
                request,
                [QueueRoom(tuple(self.queues.get(name, ())), 1) for name, _ in request.reads],
                self.now,
            )

    def end(self, name: str) -> list[str]:
        self.lines.ended(self.running.pop(name), self.now, self.size, has_returned=True)
        return self.work()


def test_a_slot_passes_on_for_a_while_and_then_goes_to_another_worker() -> None:
    worker = Worker()
    worker.add("a1", "a2", "a3")
    assert worker.work() == ["a1"]
    worker.queues["a"].insert(1, b"another worker's")
    assert worker.end("a1") == ["a2"]
    worker.work(PASSES_ON_S)
    assert worker.end("a2") == []
    assert worker.queues["a"][0] == b"another worker's"


def test_keys_take_turns_in_a_small_pool() -> None:
    worker = Worker(size=1)
    worker.add("a1", "a2", "b1", "b2")
    assert [worker.work(), *map(worker.end, ("a1", "b1", "a2"))] == [["a1"], ["b1"], ["a2"], ["b2"]]


def test_a_scheduled_run_comes_first_and_then_the_higher_priority() -> None:
    worker = Worker()
    worker.add("a1", "a2", priority=6)
    worker.work()
    worker.add("a urgent")
    worker.add("a run", is_run=True)
    worker.work()
    assert [*map(worker.end, ("a1", "a run", "a urgent"))] == [["a run"], ["a urgent"], ["a2"]]


def test_a_slot_that_a_full_pool_cannot_use_is_given_up() -> None:
    worker = Worker(size=1)
    worker.queues["a"] = [b"another worker's"]
    worker.add("a1", "b1")
    assert worker.work() == ["b1"]
    del worker.queues["a"][0]
    worker.work(1)
    assert worker.queues["a"]
    assert worker.work(1.1 * UNUSED_MAX_S) == ["b1"]
    assert not worker.queues["a"]
    assert worker.end("b1") == ["a1"]


@pytest.mark.parametrize(("holder", "underused"), [([], {"a"}), ([b"another worker's"], set())])
def test_a_full_pool_notices_once_a_second_that_it_leaves_a_slot_idle(
    holder: list[bytes], underused: set[str]
) -> None:
    worker = Worker(size=1)
    worker.queues["a"] = [b"a call that ends"]
    worker.add("b1", "a1")
    assert worker.work() == ["b1"]
    assert worker.lines.take_underused(1) == set()
    worker.queues["a"] = holder
    worker.work(0.9)
    assert worker.lines.take_underused(1) == set()
    worker.work(0.1)
    assert worker.lines.take_underused(2) == set()
    assert [worker.lines.take_underused(1) for _ in range(2)] == [underused, set()]


def test_many_full_keys_share_few_requests_and_leave_no_ticket_behind() -> None:
    worker = Worker()
    names = [chr(0x100 + number) for number in range(200)]
    worker.queues = {name: [b"another worker's"] for name in names}
    calls = worker.add(*names)
    worker.work()
    worker.work(60)
    worker.requests = 0
    for _ in range(100):
        worker.work(0.1)
    assert worker.requests <= 10 * 7
    worker.lines.remove(calls)
    worker.work()
    assert all(queue == [b"another worker's"] for queue in worker.queues.values())
    assert not worker.lines.nonces


def test_backlogs_of_many_keys_are_added_up_by_task() -> None:
    now = datetime(2026, 1, 1, tzinfo=UTC)
    small = [CallBacklog(name=f"sync(id={number})", calls=1, since=now) for number in range(500)]
    earlier = CallBacklog(name="sync(id=7)", calls=900, since=now - timedelta(hours=1))
    first, second, *others = added_up([*small, earlier])
    assert (first.name, first.calls, first.since) == ("sync(id=7)", 901, earlier.since)
    assert (second.name, second.calls, len(others)) == ("sync(…)", 400, 99)
