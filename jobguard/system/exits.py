"""Tell a body that has called `sys.exit` from one that a signal has ended."""

import traceback
from itertools import pairwise


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a signal handler has raised `error`, and so has cut the interrupted work short."""
    for (caller, _), (frame, _) in pairwise(traceback.walk_tb(error.__traceback__)):
        # A signal handler is recognised by its argument: the frame that it has interrupted.
        for value in frame.f_locals.values():
            if any(each is caller for each in (value if type(value) is tuple else (value,))):
                return True
    return False
