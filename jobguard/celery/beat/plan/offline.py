"""Send the jobs that may run without the store, while a beat that led has lost it."""

from collections.abc import Callable
from datetime import datetime

from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import AFTER_FAILURE, LeadershipEnded, log_postponed
from jobguard.celery.beat.schedule.definitions import Definitions
from jobguard.celery.beat.schedule.job import ScheduledJob, occurrence_text
from jobguard.celery.beat.send.sending import PublishRun
from jobguard.runs.records.schedule import Control

logger = get_logger("jobguard.beat")


class OfflineSender:
    """Sends the runs of the jobs with `no_quorum: run-unguarded` that fall due during one outage.

    It continues after the last run that this beat planned, and does not send the jobs that were paused then.
    It adds the planned times to `sent`, by job, so that this beat does not send them again after the outage.

    If only this beat is cut off, another one leads and sends the same runs under the same task ids. A worker
    that reaches the store starts each run once. A worker that does not reach it runs every message it gets.
    """

    def __init__(
        self,
        definitions: Definitions,
        clock: Callable[[], datetime],
        publish: PublishRun,
        sent: dict[str, set[datetime]],
    ) -> None:
        self._definitions = definitions
        self._clock = clock
        self._publish = publish
        self._sent = sent
        self._jobs = [
            planned.job
            for planned in definitions.planned.values()
            if planned.job.policy.no_quorum == "run-unguarded"
        ]
        self._after = {job.name: definitions.planned[job.name].cursor.record.nominal for job in self._jobs}
        # These runs were sent in an earlier outage, and the store was back too briefly to record them.
        for name in self._after.keys() & sent.keys():
            self._after[name] = max(self._after[name], *sent[name])
        self._controls = {name: control.record for name, control in definitions.controls.items() if control}
        self._postponed_until: dict[str, datetime] = {}

    def send_due(self) -> None:
        """Send the message of each run that is due by now, once. Never raises."""
        try:
            now = self._clock()
        # This host's clock is wrong, so the beat does not know which runs are due.
        except LeadershipEnded:
            return
        # This is the hold as it was last read. Without the store, it can end only by running out.
        if self._definitions.hold.active(now):
            return
        for job in self._jobs:
            try:
                if self._postponed_until.get(job.name, now) <= now:
                    self._send_due_of(job, now)
            except Exception as error:  # noqa: BLE001 - a user's schedule may need what is down, such as our store
                log_postponed(job.name, error)
                self._postponed_until[job.name] = now + AFTER_FAILURE

    def _send_due_of(self, job: ScheduledJob, now: datetime) -> None:
        due = job.due(self._after[job.name], now)
        control = self._controls.get(job.name, Control())
        for nominal in (start for start in due.starts if not control.skips(start + job.delay)):
            run = job.opened(nominal, now, several=False, planner="")
            logger.warning(
                "jobguard: %s is sent without the store, unguarded", occurrence_text(run.occurrence)
            )
            if self._publish(run, job).may_be_out:
                self._sent.setdefault(job.name, set()).add(nominal)
        self._after[job.name] = due.upto or self._after[job.name]
