"""Log one sentence while the store is full, instead of a traceback for each write that it rejects."""

import logging
import time

from celery.utils.log import get_logger

from jobguard.errors import MAKE_ROOM, JobguardError
from jobguard.etcd.space import is_full

logger = get_logger("jobguard.beat")

FULL = f"jobguard: the store is full, so no run is planned and no beat is elected: {MAKE_ROOM}"
_AGAIN_S = 300.0
_quiet_until = 0.0


def log_full_store() -> None:
    global _quiet_until
    if time.monotonic() >= _quiet_until:
        _quiet_until = time.monotonic() + _AGAIN_S
        logger.error("%s", FULL)


def _replace_traceback(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, JobguardError) and is_full(error):
        log_full_store()
        return False
    return True


# Each part of the beat logs its own failures, and all of them use this logger.
logger.addFilter(_replace_traceback)
