"""What the benchmark asks of an app, and the ledger in which the bodies write what really happened.

The peers import this module, so it needs only the standard library.
"""

import json
import os
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Literal, NamedTuple, Self

VARIABLE = "BENCHMARK_SCENARIO"
SECOND_WAVE_S = 60  # after the first: a crontab has no shorter step
LONG_JOBS_END_S = 65  # after they were due. A rerun ends then too, so it is never still running at the count.
Event = Literal["began", "ended"]


class Entry(NamedTuple):
    event: Event
    job: int
    at: float


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A Celery app loads the modules in `imports`. If it `freezes`, its worker calls `gc.freeze` itself."""

    folder: str
    server: str  # the URL of Redis or PostgreSQL
    store: Sequence[str] = ()
    scheduler: str = ""  # Celery's `beat_scheduler`, if it is not the default
    queue: str = "celery"  # Celery's `task_default_queue`
    reruns: bool = False  # whether the system is asked to repeat a dead worker's runs
    results: bool = False  # whether Celery has a result backend
    due: int = 0  # a Unix time
    jobs: int = 0  # in each wave
    every_s: float = 0.0  # the jobs' interval, if they have no crontab
    crash: bool = False  # the first wave is long, and a second wave of short jobs follows
    imports: Sequence[str] = ()
    freezes: bool = False
    # Each body wastes this much CPU time, to show that a comparison finds it.
    planted_ms: float = 0.0

    @classmethod
    def of_this_process(cls) -> Self:
        return cls(**json.loads(os.environ[VARIABLE]))

    def environment(self) -> dict[str, str]:
        return {VARIABLE: json.dumps(asdict(self))}

    @property
    def first_wave(self) -> range:
        return range(self.jobs)

    @property
    def second_wave(self) -> range:
        return range(self.jobs, 2 * self.jobs if self.crash else 0)

    @property
    def shift(self) -> timedelta:
        """How far ahead of UTC a clock is on which `due` is a whole minute.

        With that clock, a crontab can be due at any second, and no turn waits for a real minute.
        """
        return timedelta(seconds=-self.due % 60)

    def schedule(self) -> dict[int, datetime]:
        """Return when each job is due, on the shifted clock."""
        first = datetime.fromtimestamp(self.due, timezone(self.shift))
        second = first + timedelta(seconds=SECOND_WAVE_S)
        return dict.fromkeys(self.first_wave, first) | dict.fromkeys(self.second_wave, second)

    # --- the ledger ---

    @property
    def ledger(self) -> Path:
        return Path(self.folder, "ledger")

    def begin(self, job: int) -> float:
        """Write down that a body began, and return how many seconds it must take."""
        self._write("began", job)
        if self.planted_ms:
            until = time.thread_time() + self.planted_ms / 1000
            while time.thread_time() < until:
                pass
        return max(self.due + LONG_JOBS_END_S - time.time(), 0) if self.crash and job < self.jobs else 0

    def end(self, job: int) -> None:
        if self.crash:
            self._write("ended", job)

    def entries(self) -> list[Entry]:
        whole_lines = self.ledger.read_text().split("\n")[:-1]
        return [Entry(*json.loads(line)) for line in whole_lines]

    def _write(self, event: Event, job: int) -> None:
        with self.ledger.open("a") as ledger:
            ledger.write(f'["{event}", {job}, {time.time()}]\n')
