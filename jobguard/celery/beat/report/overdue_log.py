"""Log what goes wrong elsewhere: as a standby, overdue jobs; as the leader, beats without jobguard."""

from celery.utils.log import get_logger

from jobguard.celery.beat.election import beat_name
from jobguard.client import Client
from jobguard.observe.facts.beats import other_beats
from jobguard.observe.health.jobs.lateness import Lateness
from jobguard.system.clock import utc_seconds

logger = get_logger("jobguard.beat")

OVERDUE_CHECK_S = 10.0
_NAMED_MAX = 10


class OverdueLog:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.lateness = Lateness(self.client)
        self._reported: set[tuple[str, str]] = set()
        self._leader = ""
        self._here = beat_name()
        self._others: set[str] = set()

    def look_for_other_beats(self) -> None:
        """As the leader, log each new beat that runs without jobguard, and when the last one has stopped."""
        # Forget what was logged as a standby, so that it is logged again when this beat next stands by.
        self._reported = set()
        self._leader = ""
        beats = {beat.where: beat for beat in other_beats(self.client)}
        for where in sorted(beats.keys() - self._others):
            logger.warning("jobguard: %s: stop that process", beats[where].text)
        if self._others and not beats:
            logger.info("jobguard: no beat without jobguard sends these jobs any more")
        self._others = set(beats)

    def look_for_late_jobs(self) -> None:
        """As a standby, log each new leader. Log each overdue job once, and again when its state changes."""
        late_runs = {(late.job, late.state): late for late in reversed(self.lateness.look().items)}
        leader = self.lateness.leader
        # This beat may itself be first in the queue, if its leadership has just ended or is about to begin.
        if leader not in ("", self._leader, self._here):
            self._leader = leader
            logger.info("jobguard: %s leads; this beat stands by", leader)
        new = [late for key, late in late_runs.items() if key not in self._reported]
        for late_run in new[:_NAMED_MAX]:
            run = f"{late_run.job} of {utc_seconds(late_run.nominal_time)}"
            logger.warning(
                "jobguard: %s is %s, %s s behind: %s", run, late_run.state, late_run.seconds, late_run.why
            )
        if len(new) > _NAMED_MAX:
            logger.warning(
                "jobguard: and %d more are overdue: jobguard schedules late", len(new) - _NAMED_MAX
            )
        if self._reported and not late_runs:
            logger.info("jobguard: no run is overdue any more; jobguard status shows whether they ran")
        self._reported = set(late_runs)
