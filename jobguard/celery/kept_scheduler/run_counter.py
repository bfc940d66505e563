"""Count the runs in the rows of a project's own scheduler, as its own beat would."""

import time
from collections.abc import Callable, Container, Iterator, Mapping
from math import inf

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.schedule.definitions import Planned
from jobguard.celery.beat.schedule.sent_runs import SCHEDULED, sent_after
from jobguard.celery.kept_scheduler.any_scheduler import AnyScheduler
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.run import Open

# A long run is counted after this time. django-celery-beat itself waits at most as long.
_HOLD_S = 180.0
# A run that was sent without the store waits until it is planned there. If it were counted earlier, a new
# beat would assume that jobguard had been switched off.
_UNPLANNED = inf


class RunCounter:
    """Keeps the runs that were sent and are not yet counted, also after this beat has ceased to lead.

    A scheduler keeps a last run and a count for each job. Tasks often read their own row's `last_run_at`, to
    learn since when they have to work. django-celery-beat saves it minutes after the message, so they find
    the run before. Here a run is counted when it has ended, after three minutes, or when the beat stops.

    A row counts only runs that are later than its last one. So two beats can safely count the same run, but
    the runs of a job must be counted in order.

    The loop adds runs, and the main thread counts them. They share no lock, because beat's signal handler
    interrupts the main thread and waits for the loop. Each operation on the dictionary is atomic.
    """

    def __init__(self, source: AnyScheduler, wake_main_thread: Callable[[], None]) -> None:
        self._source = source
        self._wake = wake_main_thread
        # This says when each run is to be counted, by the monotonic clock.
        self._due: dict[Occurrence, float] = {}
        # Jobs whose counting has failed come last, so that a bad row holds up no other.
        self._failed_at: dict[str, float] = {}
        self._knows_earlier_runs = False

    # --- for the loop ---

    def begin_term(self) -> None:
        """Prepare to ask the store what the other leaders have sent, and what was sent without it."""
        self._knows_earlier_runs = False
        for run, due in self._due.copy().items():
            if due == _UNPLANNED:
                del self._due[run]

    def sent(self, record: Open, *, without_store: bool = False) -> None:
        """Note that a run's message has left."""
        if (record.n, record.r, record.published) != (1, 0, 0) or record.trigger not in SCHEDULED:
            return
        if without_store:
            self._due.setdefault(record.occurrence, _UNPLANNED)
        elif self._source.reads_table:
            self._due.setdefault(record.occurrence, time.monotonic() + _HOLD_S)
        # Without a table, the next leader could not make up for the count, so count at once.
        else:
            self._count_soon(record.occurrence)

    def round(
        self, store: LeaderStore, planned: Mapping[str, Planned], open_runs: Container[Occurrence]
    ) -> None:
        """Have the runs counted that have ended. `open_runs` was read after the last message was sent."""
        now = time.monotonic()
        if self._source.reads_table and not self._knows_earlier_runs:
            for run in [run for schedule in planned.values() for run in _uncounted(store, schedule)]:
                self._due.setdefault(run, now + _HOLD_S)
            self._knows_earlier_runs = True
        for run, due in self._due.copy().items():
            row = planned[run.job].job.row if run.job in planned else None
            if due > now and (run not in open_runs or (row is not None and row.once)):
                self._count_soon(run)
            elif due == _UNPLANNED:
                self._due[run] = now + _HOLD_S

    def _count_soon(self, run: Occurrence) -> None:
        self._due[run] = 0.0
        self._wake()

    # --- in the main thread ---

    def count_due(self, for_s: float) -> bool:
        """Count the runs whose time has come, for about `for_s` seconds. Return whether there were any."""
        return self._count(time.monotonic(), for_s)

    def count_all(self, for_s: float) -> None:
        """Count the open runs too, as the scheduler's own beat does when it stops.

        That beat may be the next to start, without jobguard, and would send uncounted runs again.
        """
        self._count(time.monotonic() + _HOLD_S, for_s)

    def _count(self, due_by: float, for_s: float) -> bool:
        until = time.monotonic() + for_s
        waiting = set()
        ready: dict[str, list[Occurrence]] = {}
        for run, due in sorted(self._due.copy().items()):
            if due > due_by:
                waiting.add(run.job)
            elif run.job not in waiting:
                ready.setdefault(run.job, []).append(run)
        for job in sorted(ready, key=lambda job: self._failed_at.get(job, 0.0)):
            # This mark stays if the next line raises.
            self._failed_at[job] = time.monotonic()
            self._source.note_runs(job, [run.nominal for run in ready[job]])
            del self._failed_at[job]
            for run in ready[job]:
                del self._due[run]
            if time.monotonic() >= until:
                break
        return bool(ready)


def _uncounted(store: LeaderStore, planned: Planned) -> Iterator[Occurrence]:
    """Yield the runs of a job that were sent, and that its row lacks."""
    job = planned.job
    if job.row is None or job.since is None:
        return
    counted = max(job.row.last_run or job.row.changed or job.since, job.since)
    if planned.cursor.record.nominal <= counted:
        return
    yield from (run.occurrence for run in sent_after(store, job.name, counted))
