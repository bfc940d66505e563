"""An exception from a signal handler, such as Celery's soft time limit, leaves no lock behind.

Python runs a handler when a function begins, or when a call into C returns. The test raises at each of these
points in turn, in the code of the locks.
"""

import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from types import FrameType

import pytest

import jobguard.locking
from jobguard.client import Client
from jobguard.lock import Lock, holders
from tests.harness.stores import eventually

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["jobguard"], indirect=True)]

LOCKING = str(Path(jobguard.locking.__file__).parent)
# No Python code can guard its own beginning.
UNGUARDED = {"__exit__ call", "__exit__ c_return", "_leave call"}


class SoftTimeLimit(Exception):
    pass


def interrupted(work: Callable[[], object], at: int) -> str:
    """Raise at the point with this number, and return its name. It is empty if the work has fewer."""
    points = count()

    def profile(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        name = f"{code.co_name} {event}"
        # Python ignores an exception while it closes a generator expression.
        is_point = event in ("call", "c_return") and code.co_name != "<genexpr>" and name not in UNGUARDED
        if is_point and code.co_filename.startswith(LOCKING) and next(points) == at:
            raise SoftTimeLimit(name)

    sys.setprofile(profile)
    try:
        work()
    except SoftTimeLimit as error:
        return str(error)
    finally:
        sys.setprofile(None)
    return ""


def block(lock: Lock) -> None:
    with lock:
        pass


@pytest.mark.parametrize("work", [block, Lock.acquire])
def test_the_lock_is_free_wherever_the_exception_comes(
    client: Client, work: Callable[[Lock], object]
) -> None:
    lock = client.lock("reports", ttl=3600)
    # The first use takes other paths.
    block(lock)
    for at in range(1000):
        if not (point := interrupted(lambda: work(lock), at)):
            break
        assert not lock.is_valid(), point
        eventually(lambda: not holders(client), 20, f"the lock is free after {point}")
        assert lock.acquire(timeout=20), point
        lock.release()
    assert 30 < at < 999
