"""Tell a body that has called `sys.exit` from one that a signal has ended.

Each signal handler is wrapped, and marks the exit that it raises. A body may set its own handlers, so we also
replace the functions that `signal.signal` and `signal.getsignal` call. The program never sees a wrapper.
"""

import _signal  # type: ignore[import-not-found]
from contextlib import suppress
from typing import Any

_set = _signal.signal
_get = _signal.getsignal


class _Marking:
    def __init__(self, handler: Any) -> None:
        self.handler = handler

    def __call__(self, *args: object) -> None:
        try:
            self.handler(*args)
        except BaseException as error:
            # An ordinary error, such as Celery's soft time limit, does not end the process.
            if not isinstance(error, Exception):
                vars(error)[__name__] = True
            raise


def _unwrapped(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _Marking) else handler


def _set_wrapped(number: int, handler: Any) -> Any:
    return _unwrapped(_set(number, _Marking(handler) if callable(handler) else handler))


def _wrap_in_place(number: int) -> None:
    """Wrap a signal's Python handler, without undoing `siginterrupt` or a handler that C code has set."""
    try:
        import ctypes
    except ImportError:
        # A Python that was built without libffi has no ctypes.
        _set_wrapped(number, _get(number))
        return
    # The buffer is larger than any system's `struct sigaction`.
    sigaction = ctypes.CDLL(None).sigaction
    entry = ctypes.create_string_buffer(512)
    sigaction(number, None, entry)
    _set_wrapped(number, _get(number))
    sigaction(number, entry, None)


def note_signals() -> None:
    """Wrap this process's signal handlers from now on. Call it before a body."""
    if _signal.signal is _set:
        # Only the main thread may set a handler, and no other is interrupted by one.
        with suppress(ValueError):
            for number in _signal.valid_signals():
                if callable(handler := _get(number)) and handler is not _signal.default_int_handler:
                    _wrap_in_place(number)
            _signal.signal, _signal.getsignal = _set_wrapped, lambda number: _unwrapped(_get(number))


def is_from_signal_handler(error: BaseException | None) -> bool:
    """Whether a signal handler has raised `error`, or the exit that led to it."""
    return error is not None and (__name__ in vars(error) or is_from_signal_handler(error.__context__))
