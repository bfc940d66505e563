"""Find the unfinished work for which a hold must wait, and the work that it leaves behind.

There is one rule: a hold waits for what a connected process is running, or is about to run despite the hold.
Workers start no attempt and no retry during a hold, so a message that merely waits does not count. Subtasks
are ordinary tasks, which need no claim. So they count while one is running, or while those that are due
are making progress. A resumable Celery run ends the wait itself, by handing over at its next checkpoint.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache

from jobguard.etcd.wire import KeyValue
from jobguard.observe.facts.workers import route
from jobguard.observe.reader import KeyValues, Reader
from jobguard.observe.wording import clock, why_open
from jobguard.runs import checkpoints
from jobguard.runs.holds import is_parked
from jobguard.runs.host_runs import OnceHolder
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import first_readable, readable
from jobguard.runs.records.run import Done
from jobguard.runs.records.subtasks import Tally
from jobguard.runs.records.worker import Worker
from jobguard.runs.state import Phase, RunState, states_of
from jobguard.runs.subtasks import counting

PARTS = "workers", "open", "running", "active", "open-accounts", "once-hosts"
"""What `unfinished_work` needs from the store, at one revision."""

PROGRESS = timedelta(seconds=30)
"""A run's subtasks are making progress if one of them was sent or has ended within this time."""

_AFTERWARDS = "It cannot start during the hold."


@dataclass(frozen=True, slots=True)
class UnfinishedWork:
    """A run that is not finished, or its subtasks. `jobguard runs stop` can stop a run, but not subtasks."""

    run: Occurrence
    why: str
    is_awaited: bool
    is_of_subtasks: bool = False
    is_resumable: bool = False

    def __str__(self) -> str:
        return f"{self.run.job} of {self.run.stamp}: {self.why}"


def unfinished_work(reader: Reader, parts: Collection[KeyValues], now: datetime) -> list[UnfinishedWork]:
    """Return all unfinished work. Subtasks come first, because only they can continue during a hold."""
    listed, opened, running, active, accounts, hosts = parts
    keys = reader.keys
    workers = list(readable(listed, Worker))
    states = states_of(keys, opened, running, active, unreadable=lambda *_: None)
    waiting = {
        run: state.open.record.waiting.done
        for run, state in states.items()
        if state.open and state.open.record.waiting
    }
    senders = sorted({*waiting, *(keys.occurrence(kv.key) for kv in accounts)})
    tallies = reader.read_each(map(keys.subtasks, senders))
    verdicts = reader.read_each(map(keys.done, senders))
    with_subtasks = [
        of_subtasks(
            run, first_readable(tally, Tally), waiting.get(run) or first_readable(done, Done), workers, now
        )
        for run, tally, done in zip(senders, tallies, verdicts, strict=True)
    ]
    claimed = {keys.occurrence(kv.key) for kv in active}
    unended = {run: state for run, state in states.items() if run not in waiting or run in claimed}
    of_workers = of_runs(unended, claimed, workers, _resumable(reader, unended))
    return [*filter(None, with_subtasks), *of_workers, *_of_hosts(reader, hosts)]


def _resumable(reader: Reader, states: dict[Occurrence, RunState]) -> set[Occurrence]:
    """Return the running runs that another attempt would continue at a checkpoint."""
    opened = {run: state.open.create_revision for run, state in states.items() if state.open and state.active}
    stored = reader.read_each(map(reader.keys.checkpoint, opened))
    return {
        run
        for (run, revision), kvs in zip(opened.items(), stored, strict=True)
        if any((checkpoint := checkpoints.of_run(kv, revision)) and checkpoint.resumable for kv in kvs)
    }


def of_subtasks(
    run: Occurrence, tally: Tally | None, task_end: Done | None, workers: Collection[Worker], now: datetime
) -> UnfinishedWork | None:
    """Judge a run's subtasks. For a second after `task_end`, the `tally` may lack some of them."""
    tally = tally or Tally()
    if not (tally.waiting or task_end):
        return None
    counts = counting.text(tally) if tally.waiting else "its subtasks have not been counted yet"
    connected = {worker.incarnation for worker in workers}
    is_running = any(holding.running for name, holding in tally.holders.items() if name in connected)
    spread_until = _spread_until(tally, now)
    steps = [task_end.finished if task_end else None]
    if not spread_until:
        steps += tally.last_sent, tally.last_ended
    is_advancing = any(now - step_at < PROGRESS for step_at in steps if step_at)
    if is_running or (workers and is_advancing):
        return UnfinishedWork(run, f"{counts}.", is_awaited=True, is_of_subtasks=True)
    if not workers:
        why = "No worker is connected"
    elif spread_until:
        why = f"None is running, and the last is due at {clock(spread_until)}"
    else:
        why = f"None is running, or has ended in the last {PROGRESS.seconds} s"
    return UnfinishedWork(run, f"{counts}. {why}.", is_awaited=False, is_of_subtasks=True)


def _spread_until(tally: Tally, now: datetime) -> datetime | None:
    """Return when the last subtask is due, if countdowns keep each unfinished series from ending soon.

    A retry also postpones its series, but says nothing about the other subtasks in it.
    """
    due = [series.due or now for series in tally.senders.values() if counting.waiting_bits(series)]
    if tally.retrying or not due or min(due) - now <= PROGRESS:
        return None
    return max(due)


def of_runs(
    states: dict[Occurrence, RunState],
    claimed: Collection[Occurrence],
    workers: Collection[Worker],
    resumable: Collection[Occurrence],
) -> Iterator[UnfinishedWork]:
    """Judge the open runs. Those that are `claimed` are running, even if their records cannot be read."""

    @cache
    def why_it_waits(task: str, queue: str) -> str:
        way = route(task, queue, workers)
        return way.text if way.problem else _AFTERWARDS

    for run, state in states.items():
        if state.open is None:
            yield UnfinishedWork(run, "Its record cannot be read.", is_awaited=run in claimed)
        elif state.active:
            why = why_open(state.open.record, Phase.RUNNING, state.active.record)
            yield UnfinishedWork(run, why, is_awaited=True, is_resumable=run in resumable)
        elif state.was_claimed:
            yield UnfinishedWork(run, "Its worker has died, or has lost the store.", is_awaited=False)
        elif is_parked(record := state.open.record):
            yield UnfinishedWork(run, _AFTERWARDS, is_awaited=False)
        else:
            why = why_it_waits(record.task, record.queue)
            yield UnfinishedWork(run, f"{why_open(record, state.phase, None)} {why}", is_awaited=False)


def _of_hosts(reader: Reader, kvs: Collection[KeyValue]) -> Iterator[UnfinishedWork]:
    for kv in kvs:
        _, job, kind, *_ = reader.keys.parts(kv.key)
        for holder in readable([kv] if kind == "holder" else [], OnceHolder):
            yield UnfinishedWork(
                Occurrence(job, holder.nominal), f"{holder.where} is running it.", is_awaited=True
            )
