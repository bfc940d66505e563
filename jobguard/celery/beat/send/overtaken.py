"""Find out whether a beat that has resigned must hold back a run that it was about to send.

Resigning alone is no reason. A later leader does not send a run if a plain worker may already have it, so the
old leader's message may be the only one.
"""

from celery.utils.log import get_logger

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.celery.beat.schedule.job import occurrence_text
from jobguard.errors import JobguardError
from jobguard.etcd.txn import get_op, keys_read
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Ground, Open

logger = get_logger("jobguard.beat")


def is_overtaken(store: LeaderStore, record: Open) -> bool:
    """Return whether the run has been sent, started or dropped since this beat has read `record`."""
    run = record.occurrence
    keys = (store.keys.open(run), store.keys.done(run), store.keys.attempt(run, record.n, record.r))
    try:
        opened, done, attempt = keys_read(store.client.txn(success=tuple(map(get_op, keys))))
    except JobguardError as error:
        logger.info("jobguard: %s is sent, although another beat may lead: %s", occurrence_text(run), error)
        return False
    if opened:
        return attempt is not None or _progress(decode(opened.value, Open)) != _progress(record)
    return done is None or decode(done.value, Done).read_reason()[0] is not Ground.UNCONFIRMED


def _progress(record: Open) -> tuple[str, int, int, int]:
    return record.planner, record.n, record.r, record.published
