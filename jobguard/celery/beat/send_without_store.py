"""Send the jobs with `no_quorum: run-unguarded` while the store has no quorum.

Only the beat that led last does this. It continues after the last run that it planned, and does not send the
jobs that were paused then.

If only this beat is cut off, another one leads and sends the same runs under the same task ids. A worker that
reaches the store starts each run once. A worker that does not reach it runs every message it gets.
"""

from collections.abc import Callable
from datetime import datetime

from celery.utils.log import get_logger

from jobguard.celery.beat.entries import Job, occurrence_text
from jobguard.celery.beat.leader import Leader, OwnMessage, Sent
from jobguard.celery.beat.leader_transactions import AFTER_FAILURE, LeadershipEnded
from jobguard.runs.records.run import Open

logger = get_logger("jobguard.beat")


class OfflineSender:
    """Sends the runs that fall due during one outage of the store.

    It adds their planned times to `sent`, by job, so that this beat does not send them again after the
    outage.
    """

    def __init__(self, leader: Leader, sent: dict[str, set[datetime]]) -> None:
        self._publish: Callable[[Open, Job], Sent | OwnMessage] = leader.publish
        self._clock, self._nonce, self._sent = leader.clock, leader.nonce, sent
        cursors, controls = leader.definitions.cursors, leader.definitions.controls
        self._jobs = {
            name: job
            for name, job in leader.jobs.items()
            if job.policy.no_quorum == "run-unguarded" and name in cursors
        }
        self._after = {name: cursors[name].record.nominal for name in self._jobs}
        self._controls = {name: control.record for name in self._jobs if (control := controls.get(name))}
        self._set_aside_until: dict[str, datetime] = {}

    def send_due(self) -> None:
        """Send the message of each run that is due by now, once. Never raises."""
        try:
            now = self._clock()
        except LeadershipEnded:  # this host's clock is wrong, so it cannot tell which runs are due
            return
        for name, job in self._jobs.items():
            if self._set_aside_until.get(name, now) > now:
                continue
            try:
                self._send_due_of(name, job, now)
            except Exception:  # a user's own schedule may need what is down, such as our store
                logger.exception("jobguard: %s is postponed for %d s", name, AFTER_FAILURE.total_seconds())
                self._set_aside_until[name] = now + AFTER_FAILURE

    def _send_due_of(self, name: str, job: Job, now: datetime) -> None:
        found = job.due(self._after[name], now)
        for nominal in found.starts:
            control = self._controls.get(name)
            if control is None or not control.skips(nominal + job.delay):
                self._send(job, job.opened(nominal, now, several=False, planner=self._nonce))
        if found.upto is not None:
            self._after[name] = found.upto

    def _send(self, job: Job, record: Open) -> None:
        logger.warning(
            "jobguard: %s is sent without the store, unguarded", occurrence_text(record.occurrence)
        )
        if self._publish(record, job) not in (Sent.NO, Sent.NOT_YET, Sent.REJECTED):
            self._sent.setdefault(job.name, set()).add(record.nominal)
