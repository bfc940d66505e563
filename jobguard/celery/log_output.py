"""Let jobguard's log lines reach an output in a beat or a worker, however the project has set up logging.

A project that handles Celery's signal `setup_logging` often has handlers on named loggers only. Python would
then print our errors as a last resort, but Celery's `get_logger` gives each logger a handler that drops them.

Invariant: a line that already reaches a handler gets no further one, so nothing is printed twice.
"""

import logging

from jobguard.celery.log_writer import write_in_background


def ensure_output() -> None:
    """Call this after the project has set up logging. A second call changes nothing."""
    ours = [
        logger
        for name, logger in list(logging.root.manager.loggerDict.items())
        if name.partition(".")[0] == "jobguard" and isinstance(logger, logging.Logger)
    ]
    for logger in ours:
        # A configuration with `disable_existing_loggers` may have disabled our loggers.
        logger.disabled = False
        logger.addFilter(write_in_background)
    if _has_output(logging.root):
        return
    top = logging.getLogger("jobguard")
    celery = logging.getLogger("celery")
    if top.propagate and not _has_output(top):
        if _has_output(celery):
            top.parent = celery
        else:
            top.addHandler(_last_resort())
    if not _has_output(celery):
        for logger in ours:
            # Celery's `get_logger` has put this logger under Celery's, which has no output.
            if logger.parent is celery:
                logger.parent = top
    # Loggers have cached the levels of their former parents, and this call clears all those caches.
    top.setLevel(top.level)


def _has_output(logger: logging.Logger) -> bool:
    if any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers):
        return True
    return logger.propagate and logger.parent is not None and _has_output(logger.parent)


def _last_resort() -> logging.Handler:
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    # Stay silent if the project adds a handler later.
    handler.addFilter(lambda _: not _has_output(logging.root))
    return handler
