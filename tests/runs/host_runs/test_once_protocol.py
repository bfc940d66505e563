"""Many hosts start the same jobs in random order, die, sleep and lose answers; each run still ends once.

The store is the node's own request handler and state machine. One event happens at a time, and a seed replays
all of them.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import msgspec
import pytest

from jobguard.etcd import wire
from jobguard.etcd.wire import int64
from jobguard.jobs.times import Every
from jobguard.runs import host_runs
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.transaction_parts import Transaction
from jobguard_store.machine.results import ChangeEvent
from tests.simulation.fleet.store import Store

START = datetime(2026, 12, 1, tzinfo=UTC)
KEYS = Keys("default")
HOSTS, RUNS = 5, 4


@dataclass
class Clock:
    """Takes the place of the simulated fleet's kernel. Here leases end when the test says so."""

    now: float = 0.0

    def call_at(self, when: float, call: Callable[[], None]) -> None: ...


@dataclass
class Process:
    """One start of the job on a host. `steps` goes on with it, from one request to the store to the next."""

    me: host_runs.Candidate
    steps: Iterator[None] = field(default_factory=lambda: iter(()))
    token: int = 0  # while it runs the job, and its host is awake
    slept: bool = False  # for longer than its lease
    stands_by: bool = False
    over: bool = False


class World:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.store = Store(Clock())  # type: ignore[arg-type]
        self.processes: list[Process] = []
        self.late: list[Transaction[Any]] = []  # sent by those who got no answer, and not yet carried out
        self.dead: list[int] = []  # leases of dead hosts, which have not ended yet
        self.started: list[int] = []  # the tokens, in order
        self.completed: Counter[datetime] = Counter()  # as far as the processes know
        self.verdicts: dict[datetime, Done] = {}
        self.reopened = 0  # runs that a late start has tried again
        self.faults = True
        self.leases = 1000

        self.store.on_changes = self.changed

    # --- the store ---

    def changed(self, events: Sequence[ChangeEvent]) -> None:
        """Check that no run is given up while a host stands by, and only a failure gets another verdict."""
        for event in events:
            if b"/done/" in event.record.key and event.record.value:
                done = decode(event.record.value, Done)
                if before := self.verdicts.get(done.nominal):
                    assert (before.verdict, before.retryable) == (Verdict.FAILED, True), (
                        f"{done} after {before}"
                    )
                    assert before.n < min(done.n, self.processes[0].me.tries), f"{done} after {before}"
                    self.reopened += 1
                self.verdicts[done.nominal] = done
                if done.verdict is Verdict.LOST and done.lost <= host_runs.LOST_MAX:
                    there = [each for each in self.processes if each.me.nominal == done.nominal]
                    assert not any(each.stands_by and not each.over for each in there), done.reason

    def ask[T](self, path: str, request: wire.Message, kind: type[T]) -> T | None:
        status, body = self.store.handle(path, wire.encode(request))
        return wire.decode(body, kind) if status == 200 else None  # else a lease has ended

    def send[T](self, step: Transaction[T]) -> T | None:
        """Carry out a transaction. The answer is None if it was lost, and the transaction may come later."""
        request = step.request
        if step.success and self.faults and self.random.random() < 0.1:
            self.late.append(step)
            return None
        answer = self.ask("/v3/kv/txn", request, wire.TxnResponse)
        lost = answer is None or (self.faults and self.random.random() < 0.1)
        return None if lost else step.read(answer)

    def lease(self) -> int:
        self.leases += 1
        request = wire.LeaseGrantRequest(ID=int64(self.leases), TTL=int64(15))
        self.ask("/v3/lease/grant", request, wire.LeaseGrantResponse)
        return self.leases

    def lease_ends(self, lease: int) -> None:
        self.ask("/v3/lease/revoke", wire.LeaseRevokeRequest(ID=int64(lease)), wire.Response)

    # --- the hosts ---

    def start(self, number: int, nominal: datetime, habits: dict[str, Any]) -> None:
        lease = self.lease()
        job = host_runs.OnceJob(
            job="tick",
            task="tick",
            text="every 10 s",
            fingerprint=Every(timedelta(seconds=10)).fingerprint,
            since=nominal,
            latest=nominal,
        )
        holder = host_runs.OnceHolder(
            nominal=nominal, host=f"h{number}", pid=lease, nonce=f"p{lease}", since=nominal
        )
        process = Process(host_runs.Candidate(job, holder, lease, **habits))
        process.steps = self.live(process)
        self.processes.append(process)

    def live(self, process: Process) -> Iterator[None]:
        """Do what `Once.take` and `Turn.finish` do."""
        while True:
            if process.slept:
                process.me = replace(self.anew(process.me), seen=True, survived=False)
                process.slept = False
            now = self.send(host_runs.read(KEYS, "tick", process.me.nominal))
            yield
            if now is None or process.slept:
                continue
            process.me = replace(process.me, seen=process.me.seen or now.has_open(process.me.nominal))
            step = host_runs.next_step(KEYS, now, process.me)
            match step:
                case host_runs.Proceed(token):
                    self.began(process, token)
                    yield
                    if (
                        process.slept and self.random.random() < 0.5
                    ):  # as `jobguard run`, which stops its work
                        process.me = replace(self.anew(process.me), seen=True, survived=True)
                        process.slept = False
                        continue
                    error = "" if self.random.random() < 0.8 else "no space left"
                    if not (yield from self.finish(process, error)):
                        break
                    process.me = replace(self.anew(process.me), survived=False)
                case host_runs.Write(transaction):
                    self.send(transaction)
                    yield
                case host_runs.Leave():
                    break
                case _:
                    assert isinstance(step, host_runs.StandBy)
                    process.stands_by = True
        process.over = True
        self.lease_ends(process.me.lease)

    def anew(self, me: host_runs.Candidate) -> host_runs.Candidate:
        """Return the same start of the job with another lease, as `Once.take` has after a failure."""
        self.lease_ends(me.lease)
        lease = self.lease()
        holder = msgspec.structs.replace(me.holder, nonce=f"p{lease}")
        return replace(me, lease=lease, holder=holder, former=me.nonce)

    def began(self, process: Process, token: int) -> None:
        assert token not in self.started, "two processes have one token"
        assert token > max(self.started, default=0), "a later holder has a smaller token"
        assert not [each for each in self.processes if each.token], "two processes run the job at once"
        self.started.append(token)
        process.token = token

    def finish(self, process: Process, error: str) -> Iterator[None]:
        me, process.token = process.me, 0
        stays = process.me.lease % 2 == 0  # or else it is a `with` block, which cannot try again
        while True:
            now = self.send(host_runs.read(KEYS, "tick", me.nominal))
            yield
            if now is None:
                continue
            ending = host_runs.end(KEYS, now, me, me.nominal, error=error, stays=stays)
            if ending is None or ending.transaction is None or self.send(ending.transaction):
                if ending and not error:
                    self.completed[me.nominal] += 1
                return stays and ending is not None and ending.again
            yield

    # --- events ---

    def event(self) -> None:
        if self.dead and (self.random.random() < 0.1 or not self.faults):
            self.lease_ends(self.dead.pop())
        alive = [each for each in self.processes if not each.over]
        if self.late and self.random.random() < 0.3:
            step = self.late.pop(self.random.randrange(len(self.late)))
            self.ask(
                "/v3/kv/txn", wire.TxnRequest(compare=step.compare, success=step.success), wire.TxnResponse
            )
        if alive:
            process = self.random.choice(alive)
            trouble = self.random.random() if self.faults else 1.0
            if trouble < 0.02:  # its host dies
                process.over, process.token = True, 0
                self.dead.append(process.me.lease)
            elif trouble < 0.04:  # its host sleeps for longer than its lease
                process.slept, process.token, process.stands_by = True, 0, False
                self.lease_ends(process.me.lease)
            else:
                next(process.steps, None)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(4))
def test_each_run_ends_once(part: int) -> None:
    seen: Counter[Verdict] = Counter()
    reopened = 0
    for seed in range(50 * part, 50 * (part + 1)):
        world = World(seed)
        habits = {"queues": world.random.random() < 0.5, "tries": world.random.choice((1, 3))}
        for run in range(RUNS):
            nominal = START + timedelta(seconds=10 * run)
            for host in range(HOSTS):
                world.start(host, nominal, habits)
                for _ in range(world.random.randrange(12 if seed % 2 else 40)):
                    world.event()
        world.faults = False
        for _ in range(5000):
            if not world.dead and all(each.over for each in world.processes):
                break
            world.event()
        assert all(each.over for each in world.processes), f"seed {seed}: a process waits for ever"
        found = world.ask("/v3/kv/range", wire.RangeRequest(key=b"/", range_end=b"0"), wire.RangeResponse)
        assert found
        left = [kv.key for kv in found.kvs if b"/once-hosts/" in kv.key]
        assert not left, f"seed {seed}: {left}"
        ended = {kv.key: (decode(kv.value, Done), kv) for kv in found.kvs if b"/done/" in kv.key}
        reopened += world.reopened
        for done, kv in ended.values():
            assert kv.version <= habits["tries"], f"seed {seed}: {done.nominal} has too many verdicts"
            times = world.completed[done.nominal]
            assert times <= (done.verdict is Verdict.RAN), f"seed {seed}: {done} was completed {times} times"
            seen[done.verdict] += 1
    assert {Verdict.RAN, Verdict.FAILED, Verdict.SKIPPED} <= seen.keys(), seen
    assert reopened


@pytest.mark.parametrize(
    ("survives", "starts"),
    [(False, host_runs.LOST_MAX + 1), (True, host_runs.STOPPED_MAX + 1)],
    ids=["dies", "survives"],
)
def test_a_run_that_each_host_loses_ends_later_if_they_live_on(survives: bool, starts: int) -> None:
    """A busy host may fail to renew its lease. That is no sign that the run kills its hosts."""
    world = World(1)
    world.faults = False
    for host in range(2 if survives else 10):
        world.start(host, START, {})
    while alive := [each for each in world.processes if not each.over]:
        for process in alive:
            next(process.steps, None)
            if process.token:
                process.token = 0
                world.lease_ends(process.me.lease)
                process.over = not survives
                if survives:
                    process.me = replace(world.anew(process.me), seen=True, survived=True)
                    process.steps = world.live(process)
    assert len(world.started) == starts


def test_the_next_start_records_the_runs_that_no_host_has_started() -> None:
    """Those of the last two minutes may still come, from a host whose clock is behind."""
    world = World(1)
    world.faults = False
    for seconds in (0, 140):
        world.start(0, START + timedelta(seconds=seconds), {})
        while not all(each.over for each in world.processes):
            world.event()
    missed = [each.nominal for each in world.verdicts.values() if each.verdict is Verdict.MISSED]
    assert missed == [START + timedelta(seconds=10), START + timedelta(seconds=20)]
