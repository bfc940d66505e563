"""Let jobguard's log lines reach an output in a beat or a worker, however the project has set up logging.

A project that handles Celery's signal `setup_logging` often has handlers on named loggers only. Python would
then print our errors as a last resort, but Celery's `get_logger` gives each logger a handler that drops them.

Invariant: a line that already reaches a handler gets no further one, so nothing is printed twice.
"""

import logging


def ensure_output() -> None:
    """Call this after the project has set up logging. A second call changes nothing."""
    ours = [
        logger
        for name, logger in list(logging.root.manager.loggerDict.items())
        if name.partition(".")[0] == "jobguard" and isinstance(logger, logging.Logger)
    ]
    for logger in ours:  # they may exist before a configuration with `disable_existing_loggers` is applied
        logger.disabled = False
    if _has_output(logging.root):
        return
    top, celery = logging.getLogger("jobguard"), logging.getLogger("celery")
    if top.propagate and not _has_output(top):
        if _has_output(celery):
            top.parent = celery
        else:
            top.addHandler(_last_resort())
    if not _has_output(celery):
        for logger in ours:
            if logger.parent is celery:  # Celery's `get_logger` has put it there
                logger.parent = top


def _has_output(logger: logging.Logger) -> bool:
    if any(not isinstance(each, logging.NullHandler) for each in logger.handlers):
        return True
    return logger.propagate and logger.parent is not None and _has_output(logger.parent)


def _last_resort() -> logging.Handler:
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.addFilter(lambda _: not _has_output(logging.root))  # the project may add a handler later
    return handler
