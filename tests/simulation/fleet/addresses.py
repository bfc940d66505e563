"""Keep Celery and kombu from deciding by addresses in memory, which differ from one run to the next."""

import itertools
from collections import Counter
from heapq import heappush
from typing import Any
from weakref import WeakKeyDictionary

import kombu.common
from celery.beat import ScheduleEntry
from celery.worker.request import Request
from kombu.asynchronous.timer import Timer, scheduled

_turns = itertools.count()
_asked: Counter[int] = Counter()  # by process
_numbers: WeakKeyDictionary[object, int] = WeakKeyDictionary()


def install() -> None:
    Timer._enter = _enter_in_turn
    ScheduleEntry.__lt__ = lambda entry, other: entry.name < other.name  # if both are due at the same time
    Request.__hash__ = lambda request: hash(request.id)  # type: ignore[method-assign]  # Celery has sets of them
    kombu.common.generate_oid = _name_for_answers


def _enter_in_turn(timer: Timer, eta: float, priority: int, entry: Any) -> Any:
    """Let timers that are due at the same time fire in turn."""
    heappush(timer._queue, scheduled(eta, (priority, next(_turns)), entry))
    return entry


def _name_for_answers(node: int, pid: int, thread: int, asker: object) -> str:
    """Name the queue for the answers to a question, such as a beat's to the workers.

    Kombu adds the address of an object that lives as long as the question. If the next one gets the same
    address, it also gets the late answers to the one before. Here every second one does.
    """
    if asker not in _numbers:
        _numbers[asker] = _asked[pid] // 2
        _asked[pid] += 1
    return f"{node:x}-{pid:x}-{thread:x}-{_numbers[asker]}"
