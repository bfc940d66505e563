"""Keep a test from starting processes of its own. It may still start a server that all tests share."""

import multiprocessing.process
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import pytest

_STARTERS = (
    (subprocess.Popen, "__init__"),
    (multiprocessing.process.BaseProcess, "start"),
    (os, "fork"),
    (os, "forkpty"),
)
_is_for_all_tests = ContextVar("is_for_all_tests", default=False)


@contextmanager
def for_all_tests() -> Iterator[None]:
    """Allow the block to start processes, because the whole session shares them."""
    token = _is_for_all_tests.set(True)
    try:
        yield
    finally:
        _is_for_all_tests.reset(token)


@contextmanager
def refused(message: str) -> Iterator[None]:
    """Fail the test if the block starts a process, also in another thread."""
    has_tried = False

    def refusing(start: Callable[..., Any]) -> Callable[..., Any]:
        def refuse(*arguments: Any, **keywords: Any) -> Any:
            nonlocal has_tried
            if _is_for_all_tests.get():
                return start(*arguments, **keywords)
            has_tried = True
            pytest.fail(message)

        return refuse

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in _STARTERS:
            patch.setattr(owner, name, refusing(getattr(owner, name)))
        yield
    if has_tried:
        pytest.fail(message)
