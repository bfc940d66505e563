"""Keep the last run of redbeat's entries current, so that a team can switch back to it.

jobguard sends the invoices at 02:00, and is switched off at 09:00. If redbeat's entry still had yesterday's
run, redbeat would send the invoices again at once.

Invariant: the loop only notes a run in a dictionary. So a Redis that hangs delays no run.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property

from celery import Celery
from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.schedule.sent_runs import SCHEDULED, sent_after
from jobguard.celery.scheduler_tables import RedbeatKeys
from jobguard.errors import JobguardError
from jobguard.runs.records.run import Open

logger = get_logger("jobguard.beat")

_AFTER_ERROR_S = 10.0
_CLOSE_S = 1.0
_COMPARED_A_ROUND = 50


class RedbeatRuns:
    """`leads` returns the store of this beat's term, if it has one."""

    def __init__(self, app: Celery, leads: Callable[[], LeaderStore | None]) -> None:
        self._app = app
        self._leads = leads
        # This has each job's latest run, until it is written.
        self._unwritten: dict[str, Open] = {}
        self._term: LeaderStore | None = None
        self._to_compare: list[str] = []
        self._has_failed = False

    def note_sent(self, run: Open) -> None:
        """Note that a run's message has left."""
        is_latest = run.nominal >= self._unwritten.get(run.job, run).nominal
        if is_latest and run.trigger in SCHEDULED:
            self._unwritten[run.job] = run

    def write(self) -> float | None:
        """Write the runs that this beat has sent, and some of those that earlier leaders have left out."""
        with self._logging_failure():
            self._write_own()
            self._write_earlier()
        return _AFTER_ERROR_S if self._has_failed else None

    def close(self) -> None:
        """Write the last runs, because the next beat may be redbeat. This waits for Redis only briefly."""

        def write_last() -> None:
            with self._logging_failure():
                self._write_own()

        if self._unwritten:
            thread = threading.Thread(target=write_last, name="jobguard-redbeat", daemon=True)
            thread.start()
            thread.join(_CLOSE_S)

    @cached_property
    def _keys(self) -> RedbeatKeys:
        return RedbeatKeys(self._app)

    def _write_own(self) -> None:
        for job, run in self._unwritten.copy().items():
            self._keys.note_run(job, run.task, run.nominal)
            # The loop may have noted a later run meanwhile.
            if (latest := self._unwritten.pop(job, run)) is not run:
                self._unwritten.setdefault(job, latest)

    def _write_earlier(self) -> None:
        """Compare each entry with the store once in a term. The last leader may have been killed."""
        if (store := self._leads()) is None:
            return
        if store is not self._term:
            self._to_compare = list(self._keys.by_name())
            self._term = store
        for job in self._to_compare[:_COMPARED_A_ROUND]:
            if sent := sent_after(store, job, self._keys.last_run(job)):
                latest = max(sent, key=lambda run: run.nominal)
                self._keys.note_run(job, latest.task, latest.nominal)
            self._to_compare.remove(job)

    @contextmanager
    def _logging_failure(self) -> Iterator[None]:
        try:
            yield
        except JobguardError:
            raise
        except Exception as error:  # noqa: BLE001 - Redis and redbeat have errors of their own
            if not self._has_failed:
                logger.warning(
                    "jobguard: cannot update the last runs of redbeat's entries (%s). If you switch back to "
                    "redbeat now, it may repeat them",
                    error,
                )
            self._has_failed = True
        else:
            self._has_failed = False
