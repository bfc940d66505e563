"""Find out whether a beat that has resigned must hold back a run that it was about to send.

Resigning alone is no reason. A later leader does not send a run if a plain worker may already have it, so the
old leader's message may be the only one.
"""

from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.schedule.job import occurrence_text
from jobguard.errors import JobguardError
from jobguard.runs.records.run import Ground, Open
from jobguard.runs.state import reads, state_of

logger = get_logger("jobguard.beat")


def is_overtaken(store: LeaderStore, record: Open) -> bool:
    """Return whether the run has been sent, started or dropped since this beat has read `record`."""
    run = record.occurrence
    try:
        state = state_of(store.client.txn(success=reads(store.keys, run, record.n, record.r)))
    except JobguardError as error:
        logger.info("jobguard: %s is sent, although another beat may lead: %s", occurrence_text(run), error)
        return False
    if state.open:
        return state.attempt is not None or _progress(state.open.record) != _progress(record)
    return state.done is None or state.done.record.read_reason()[0] is not Ground.UNCONFIRMED


def _progress(record: Open) -> tuple[str, int, int, int]:
    return record.planner, record.n, record.r, record.published
