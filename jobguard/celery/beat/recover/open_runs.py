"""How the open runs relate to each other: which must wait, and which jobs starve. It reads nothing."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property

from jobguard.etcd.wire import KeyValue
from jobguard.jobs.times import DAY
from jobguard.runs.backlog import is_lined_up
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Open
from jobguard.runs.state import RunState
from jobguard.runs.transaction_parts import Seen


@dataclass(frozen=True)
class OpenRuns:
    """The open runs and their claims, as read from the store at one revision.

    `stops` are the keys of attempts that operators have released. The workers' `lock_leases` are read with
    the runs, to save a request. The runs that are `awaiting` other jobs are not among the `states`.
    """

    states: dict[Occurrence, RunState]
    stops: Collection[KeyValue] = ()
    lock_leases: Collection[KeyValue] = ()
    awaiting: dict[Occurrence, Seen[Open]] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        states: dict[Occurrence, RunState],
        stops: Collection[KeyValue],
        lock_leases: Collection[KeyValue],
    ) -> OpenRuns:
        awaiting = {
            run: state.open for run, state in states.items() if state.open and state.open.record.awaits
        }
        others = {run: state for run, state in states.items() if run not in awaiting}
        return cls(others, stops, lock_leases, awaiting)

    @cached_property
    def every(self) -> dict[Occurrence, Seen[Open]]:
        return self.opened | self.awaiting

    @cached_property
    def opened(self) -> dict[Occurrence, Seen[Open]]:
        return {run: state.open for run, state in self.states.items() if state.open}

    @cached_property
    def of_job(self) -> defaultdict[str, list[Occurrence]]:
        by_job = defaultdict[str, list[Occurrence]](list)
        for run in self.opened:
            by_job[run.job].append(run)
        return by_job

    @cached_property
    def _earliest(self) -> dict[str, Occurrence]:
        return {run.job: run for run in sorted(self.opened, reverse=True) if not self.states[run].gave_way}

    @cached_property
    def _running_count(self) -> Counter[str]:
        return Counter(run.job for run, state in self.states.items() if state.begun)

    @cached_property
    def _lapsed(self) -> set[str]:
        return {run.job for run, state in self.states.items() if state.was_claimed and not state.active}

    @cached_property
    def jobs_by_worker(self) -> dict[str, set[str]]:
        by_worker: dict[str, set[str]] = {}
        for run, state in self.states.items():
            if state.active:
                by_worker.setdefault(state.active.record.worker, set()).add(run.job)
        return by_worker

    @cached_property
    def lined_up(self) -> Counter[str]:
        """How many runs of each job wait in a backlog: see runs/backlog.py."""
        waiting = (state.open.record for state in self.states.values() if state.open and not state.begun)
        return Counter(record.job for record in waiting if is_lined_up(record))

    @cached_property
    def _exclusive_count(self) -> Counter[str]:
        return Counter(run.job for run, opened in self.opened.items() if opened.record.overlap != "allow")

    @cached_property
    def in_line(self) -> Counter[str]:
        """How many runs of each job wait for their turn, and have no message yet."""
        unsent = (run for run, opened in self.opened.items() if not opened.record.published)
        return Counter(
            run.job for run in unsent if self.opened[run].record.takes_turns and not self.states[run].begun
        )

    def next_in_line(self, job: str) -> Occurrence | None:
        """Return the job's earliest run, if that waits for its first message."""
        run = self._earliest.get(job)
        if run is None or self.states[run].begun:
            return None
        record = self.opened[run].record
        return run if record.takes_turns and not record.published else None

    def is_in_the_way(self, record: Open) -> bool:
        """Return whether the job has another open run that may not start alongside this one."""
        return self._exclusive_count[record.job] > (record.overlap != "allow")

    def is_behind_lapsed(self, record: Open) -> bool:
        """Return whether a worker would skip this run because of another run whose lease has expired."""
        return record.overlap == "skip" and record.job in self._lapsed and not record.claimed

    def must_wait(self, occurrence: Occurrence) -> bool:
        """Return whether another run of the same job is running, or an earlier one has yet to start."""
        begun = self.states[occurrence].begun
        if self._running_count[occurrence.job] > begun:
            return True
        # A run that is to be rerun does not wait for an earlier run that has yet to start, because that run
        # waits for the rerun. If both waited, neither would start.
        return not begun and self._earliest.get(occurrence.job, occurrence) < occurrence

    def starving(self, is_held_up: Callable[[Open], bool], now: datetime) -> set[str]:
        """Return the jobs that starve: see planning.py.

        A job starves if busy workers have held up one of its runs for half the time to its deadline, and none
        of its runs may wait for a day yet.
        """
        waiting_jobs: set[str] = set()
        served: set[str] = set()
        for record in (state.open.record for state in self.states.values() if state.open and not state.begun):
            if record.deadline is None or record.claimed:
                continue
            if record.deadline - record.nominal >= DAY:
                served.add(record.job)
            elif record.deadline - now <= now - record.nominal and is_held_up(record):
                waiting_jobs.add(record.job)
        return waiting_jobs - served
