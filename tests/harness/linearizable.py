"""Check that a record of operations on one key is linearizable.

It is, if each operation can be given one moment between its begin and its end so that, in the order of these
moments, all answers are right. An operation with an unknown outcome may have its moment at any time after its
begin, or none. Leave out operations that certainly did not happen.

The search is that of Wing and Gong, with Lowe's memory of the configurations already tried. The next
operation in the order may be any that began before the first end among those still to come.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import assert_never


@dataclass(frozen=True, slots=True)
class Put:
    value: str


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete the key. `deleted` says whether it existed, and is None if the outcome is unknown."""

    deleted: bool | None = None


@dataclass(frozen=True, slots=True)
class Swap:
    """Put `value` if the key holds `expected`. If it held another value, that is `found`."""

    expected: str | None
    value: str
    succeeded: bool | None = None
    found: str | None = None


@dataclass(frozen=True, slots=True)
class Read:
    found: str | None


Action = Put | Delete | Swap | Read


@dataclass(frozen=True, slots=True)
class Operation:
    """An action and the times of its call. `end` is infinite if the caller never learned the outcome."""

    action: Action
    begin: float
    end: float = inf

    @property
    def is_known(self) -> bool:
        return self.end < inf


Held = str | None | object  # the object is IMPOSSIBLE or NONE_OWED


@dataclass(frozen=True, slots=True)
class Stuck:
    """The length of the longest order, the key's value after it, and the operations that cannot follow."""

    placed: int
    holds: Held
    candidates: tuple[Operation, ...]


IMPOSSIBLE = object()
NONE_OWED = object()
UNSEEN = "a value that nobody saw"
Config = tuple[int, int, int, Held, Held]


def check(operations: Sequence[Operation]) -> Stuck | None:
    """Return None if the operations are linearizable. The key does not exist before the first of them."""
    return _Search(operations).run()


def after(action: Action, holds: Held, *, known: bool) -> Held:
    """Return the key's value after `action`, or IMPOSSIBLE if its answer does not fit the value before."""
    match action:
        case Put(value):
            return value
        case Delete(deleted):
            return IMPOSSIBLE if known and deleted is not (holds is not None) else None
        case Swap(expected, value, succeeded, found):
            fits = holds == expected
            if known and (succeeded is not fits or not (fits or holds == found)):
                return IMPOSSIBLE
            return value if fits else holds
        case Read(found):
            return holds if holds == found else IMPOSSIBLE
        case never:
            assert_never(never)


class _Search:
    """Looks for an order that has all operations with a known outcome, and any of the others.

    An operation with an unknown outcome is tried only right before one whose answer it changes. In any other
    place it could be left out or moved there, and there are too many such places to try.
    """

    def __init__(self, operations: Sequence[Operation]) -> None:
        by_begin = sorted(operations, key=lambda operation: operation.begin)
        self._known = [each for each in by_begin if each.is_known]
        seen = set(_seen(by_begin))
        unknown = [each for each in by_begin if not each.is_known and not isinstance(each.action, Read)]
        self._unknown = [_plain(each, seen) for each in unknown]
        self._expected = {each.action.expected for each in self._unknown if isinstance(each.action, Swap)}

    def run(self) -> Stuck | None:
        # A configuration is (low, beyond, maybe, holds, without). All known operations before `low` have a
        # place, and from `low` on those in the bits of `beyond`. Of the unknown ones those in the bits of
        # `maybe` have one. The key then has the value `holds`. If an unknown operation came last, the key
        # would have the value `without` if it were left out, and the next operation must tell the two apart.
        start: Config = (0, 0, 0, None, NONE_OWED)
        been = {start}
        ways = [self._next(start)]
        stuck = self._stuck(start)
        while ways:
            config = next(ways[-1], None)
            if config is None:
                ways.pop()
            elif config not in been:
                been.add(config)
                found = self._stuck(config)
                if found.placed > stuck.placed:
                    stuck = found
                if found.placed == len(self._known):
                    return None
                ways.append(self._next(config))
        return stuck if self._known else None

    def _stuck(self, config: Config) -> Stuck:
        low, beyond, _, holds, _ = config
        candidates = tuple(self._known[at] for at in self._candidates(low, beyond))
        return Stuck(low + beyond.bit_count(), holds, candidates)

    def _candidates(self, low: int, beyond: int) -> Iterator[int]:
        """Yield the known operations that may be next, because they began before any remaining one ended."""
        first_end = inf
        for at in range(low, len(self._known)):
            if self._known[at].begin > first_end:
                return
            if not beyond >> (at - low) & 1:
                first_end = min(first_end, self._known[at].end)
                yield at

    def _next(self, config: Config) -> Iterator[Config]:
        low, beyond, maybe, holds, without = config
        candidates = list(self._candidates(low, beyond))
        for at in candidates:
            then = _after(self._known[at], holds)
            if then is not IMPOSSIBLE and then != _after(self._known[at], without):
                yield (*_placed(low, beyond, at), maybe, then, NONE_OWED)
        first_end = min((self._known[at].end for at in candidates), default=inf)
        alike = set()
        for at, operation in enumerate(self._unknown):
            if operation.begin > first_end:
                return
            if maybe >> at & 1 or operation.action in alike:
                continue  # of equal operations the earliest is enough
            alike.add(operation.action)
            then = _after(operation, holds)
            if then == holds or then == _after(operation, without):
                continue
            if then in self._expected or any(self._differs(each, then, holds) for each in candidates):
                yield low, beyond, maybe | 1 << at, then, holds

    def _differs(self, at: int, here: Held, there: Held) -> bool:
        then = _after(self._known[at], here)
        return then is not IMPOSSIBLE and then != _after(self._known[at], there)


def _after(operation: Operation, holds: Held) -> Held:
    return NONE_OWED if holds is NONE_OWED else after(operation.action, holds, known=operation.is_known)


def _placed(low: int, beyond: int, at: int) -> tuple[int, int]:
    beyond |= 1 << (at - low)
    while beyond & 1:
        low, beyond = low + 1, beyond >> 1
    return low, beyond


def _seen(operations: Sequence[Operation]) -> Iterator[str | None]:
    """Yield the values that reads and swaps found or expected."""
    for operation in operations:
        match operation.action:
            case Read(found):
                yield found
            case Swap(expected, _, _, found):
                yield expected
                yield found


def _plain(operation: Operation, seen: set[str | None]) -> Operation:
    """Replace a value that no operation found or expected, so that such writes are equal."""
    match operation.action:
        case Put(value) if value not in seen:
            return replace(operation, action=Put(UNSEEN))
        case Swap(expected, value) if value not in seen:
            return replace(operation, action=Swap(expected, UNSEEN))
        case _:
            return operation
