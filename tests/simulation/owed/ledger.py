"""What has happened in a history, and what jobguard has said about it.

Invariant: the tasks and the team note what has happened themselves. None of that comes from jobguard.
"""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby
from math import inf
from typing import NamedTuple

from tests.simulation.fleet.standard_library import EPOCH

ZERO = EPOCH + 60
AGAIN = re.compile(r"jobguard runs again (\w+) (\d{4}-\S+Z)")


def now() -> float:
    return time.time() - ZERO


def utc(at: float) -> datetime:
    return datetime.fromtimestamp(ZERO + at, UTC)


def due_of(planned: datetime) -> float:
    """Return which work a run does. As the manual advises, drop the microseconds of a repeat."""
    return round(planned.replace(microsecond=planned.microsecond // 1000 * 1000).timestamp() - ZERO, 3)


@dataclass
class Call:
    """One call of a task. The `piece` 0 is the scheduled task, and the others are its subtasks.

    `how` it has ended is done, sent, failed, retry, stopped or killed.
    """

    job: str
    due: float
    is_repeat: bool
    piece: int
    began: float
    last_success: float | None = None
    ended: float = inf
    how: str = "running"

    @property
    def is_regular(self) -> bool:
        return not self.is_repeat and self.due % 1 == 0

    def __str__(self) -> str:
        return f"{self.job} {self.due}{'+' * self.is_repeat}/{self.piece}: {self.how} at {self.ended:.0f}"


class Ask(NamedTuple):
    """A command that has succeeded: repeat, trigger or stop. A backfill is several repeats."""

    at: float
    act: str
    due: float


@dataclass
class Span:
    what: str
    since: float
    until: float = inf


class Said(NamedTuple):
    """The `kind` of a status is well or trouble. That of a message is failure, success, info or warning."""

    at: float
    kind: str
    text: str


class Listed(NamedTuple):
    """A line of `runs list`."""

    due: float
    shown_as: str
    why: str


@dataclass
class Ledger:
    """`moves` says when the crontab got which offset. `waited` has each `trigger --wait` that succeeded."""

    calls: list[Call] = field(default_factory=list)
    asks: list[Ask] = field(default_factory=list)
    spans: list[Span] = field(default_factory=list)
    moves: list[tuple[float, int]] = field(default_factory=lambda: [(0.0, 0)])
    reports_due: range = range(0)
    end: float = 0.0

    looks: list[Said] = field(default_factory=list)
    mails: list[Said] = field(default_factory=list)
    waited: list[Ask] = field(default_factory=list)
    refused_advice: list[Said] = field(default_factory=list)
    listed: list[Listed] = field(default_factory=list)

    @contextmanager
    def span(self, what: str) -> Iterator[None]:
        self.spans.append(span := Span(what, now()))
        try:
            yield
        finally:
            span.until = now()

    def meets(self, since: float, until: float, *whats: str) -> bool:
        return any(each.what in whats and each.since < until and since < each.until for each in self.spans)

    def story(self) -> Iterator[str]:
        lines = [(each.began, str(each)) for each in self.calls]
        lines += [(each.at, f"--- {each.act} {each.due}") for each in self.asks]
        lines += [(each.since, f"--- {each.what} until {each.until:.0f}") for each in self.spans]
        lines += [(at, f"--- moved to {offset}") for at, offset in self.moves[1:]]
        lines += [(each.at, f"MAIL {each.text!r}") for each in self.mails]
        for _, (first, *_) in groupby(self.looks, lambda each: re.sub(r" \d+ (s|min)", "", each.text)):
            lines.append((first.at, f"status {first.kind}: {first.text!r}"))
        yield from (f"{at:8.0f} {text}" for at, text in sorted(lines))
        yield from (f"run {each.due} {each.shown_as}: {each.why}" for each in self.listed)
