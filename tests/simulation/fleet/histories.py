"""Run many histories, each in a fork of this process, which has imported everything.

Importing Celery takes as long as a history. And what a history leaves behind in Celery's modules ends with
its process. Install the simulated standard library before you import this.
"""

import faulthandler
import gc
import json
import logging
import os
import resource
import select
import shutil
import signal
import tempfile
import time
import traceback
import warnings
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from hashlib import sha256
from itertools import groupby
from pathlib import Path
from typing import Any

from jobguard.celery.beat.recover import recovery as beat_recovery
from jobguard.celery.task import rejected
from jobguard.runs import claims, recovery
from jobguard.runs.claims import Rejected, RejectionReason
from jobguard.runs.records.run import Verdict
from tests.harness.folders import fastest
from tests.harness.missing import HAS_PROC
from tests.simulation.fleet import bugs, fleet, standard_library
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.partings import family
from tests.simulation.fleet.temper import ANY, Temper
from tests.simulation.fleet.world import LINES_KEPT, World

FULL = 300  # transactions that write, deliveries and faults of a history that counts
_LONGEST_S = 60  # of processor time; a history takes about 1 s
_FOLDER = f"{fastest()}/jobguard-fleet-"
_STEPS = ("publish", "send again", "ask workers", "note unguarded", "rerun", "end")


@dataclass
class Told:
    """What one history was like. `digest` stands for all that happened in it."""

    seed: int
    failure: str = ""
    took: float = 0.0  # seconds of processor time, without what others have lived already
    steps: int = 0
    transactions: int = 0
    deliveries: int = 0
    verdicts: dict[str, int] = field(default_factory=dict)
    rejections: dict[str, int] = field(default_factory=dict)
    recovery: dict[str, int] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    struck: dict[str, int] = field(default_factory=dict)  # steps at which a process died or stood still
    digest: str = ""
    log: list[str] = field(default_factory=list)
    named: dict[str, int] = field(default_factory=dict)  # differences from plain Celery, see simulation/days
    alarms: int = 0

    @property
    def breaks_a_rule(self) -> bool:
        """Whether it failed by a check, and not by a crash, as a planted bug may cause by mistake."""
        return f"{Broken.__module__}.{Broken.__name__}: " in self.failure

    @property
    def is_full(self) -> bool:
        return self.transactions + self.deliveries + sum(self.faults.values()) >= FULL


# --- one history ---

_rejections: Counter[str] = Counter(dict.fromkeys(RejectionReason, 0))
_recovery: Counter[str] = Counter(dict.fromkeys(_STEPS, 0))


def prepare() -> None:
    """Get this process ready for histories."""
    standard_library.install_datetime("celery", "kombu", "jobguard", "billiard", "vine")
    fleet.install()
    warnings.showwarning = lambda message, *_: logging.getLogger("warnings").warning("%s", message)
    _watch(claims._Request, "read", _count_rejection)
    _watch(rejected, "Rejected", _count_rejection)  # without a claim, for a message of another namespace
    _watch(beat_recovery, "decide", _count_step)
    gc.collect()
    gc.freeze()


def _watch(module: Any, name: str, see: Callable[[Any], None]) -> None:
    """Let `see` have every result of a function."""
    function = getattr(module, name)

    def watched(*args: Any, **kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        see(result)
        return result

    watched.__wrapped__ = function  # type: ignore[attr-defined]
    setattr(module, name, watched)


def _count_rejection(result: object) -> None:
    if isinstance(result, Rejected):
        _rejections[result.reason] += 1


def _count_step(step: recovery.RecoveryStep) -> None:
    match step:
        case recovery.Publish(first):
            _recovery["publish" if first else "send again"] += 1
        case recovery.AskWorkers():
            _recovery["ask workers"] += 1
        case recovery.NoteUnguarded():
            _recovery["note unguarded"] += 1
        case recovery.Rerun():
            _recovery["rerun"] += 1
        case recovery.End():
            _recovery["end"] += 1


def live(seeds: Sequence[int], temper: Temper, *, whole_log: bool = False) -> list[Told]:
    """Live the histories of neighbouring seeds. Tells of the one that this process has lived to its end.

    If a history breaks while it is still that of several seeds, this tells of each.
    """
    world, failure = World(seeds, temper), ""
    lines = sha256()
    if whole_log:
        world.log.lines = deque()
    try:
        world.run()
    except Exception:  # noqa: BLE001 - any error is told
        failure = traceback.format_exc()
    faults = getattr(world, "faults", None)  # None if it broke before they began
    for each in (list(world.log.lines)[-LINES_KEPT:], world.store._history, world.kernel.random.getstate()):
        lines.update(repr(each).encode())
    told = Told(
        world.seeds[0],
        failure,
        time.process_time(),
        world.kernel.steps,
        world.store.transactions,
        world.broker.deliveries,
        dict.fromkeys(Verdict, 0) | dict(getattr(world, "verdicts", {})),
        dict(_rejections),
        dict(_recovery),
        dict(faults.seen) if faults else {},
        dict(faults.steps.struck) if faults else {},
        lines.hexdigest(),
        list(world.log.lines) if whole_log else [],
    )
    return [replace(told, seed=seed) for seed in world.seeds]


# --- many of them ---


def live_all(
    seeds: Iterable[int],
    *,
    cores: int,
    bug: bugs.Bug | None = None,
    temper: Temper = ANY,
    whole_log: bool = False,
    live: Callable[..., list[Told]] = live,
) -> Iterator[Told]:
    """Run the histories of these seeds, so many at once. Yields each when it has ended."""
    running: dict[int, _Running] = {}  # by the pipe for its answers
    families = groupby(seeds, family)
    folder = _new_folder()
    try:
        while True:
            while len(running) < cores and (found := next(families, None)) is not None:
                together = list(found[1])
                pipe, answer = os.pipe()
                pid = os.fork()
                if pid == 0:
                    for each in (pipe, *running):  # so that it ends if nobody reads its answer any more
                        os.close(each)
                    _answer(
                        answer,
                        partial(live, together, temper, whole_log=whole_log),
                        bug,
                        folder / str(together[0]),
                    )
                os.close(answer)
                running[pipe] = _Running(pid, together)
            if not running:
                return
            for pipe in select.select(list(running), [], [])[0]:
                process = running[pipe]
                if text := os.read(pipe, 1 << 20):
                    yield from process.read(text)
                    continue
                os.close(pipe)
                del running[pipe]
                os.waitpid(process.pid, 0)
                for seed in process.seeds:
                    yield Told(seed, f"{process.trouble}its process died\n")
    finally:
        for each in running.values():
            os.kill(-each.pid, signal.SIGKILL)  # with the processes that it has forked
            os.waitpid(each.pid, 0)
        shutil.rmtree(folder)


@dataclass
class _Running:
    """A process that lives the histories of some seeds."""

    pid: int
    seeds: list[int]  # of which it has not told yet
    trouble: str = ""  # where a process was when it had to end
    _line: bytes = b""

    def read(self, text: bytes) -> Iterator[Told]:
        *lines, self._line = (self._line + text).split(b"\n")
        for line in lines:
            if line.startswith(b"{"):
                told = Told(**json.loads(line))
                self.seeds.remove(told.seed)
                yield told
            else:
                self.trouble += line.decode() + "\n"


def _answer(pipe: int, live: Callable[[], list[Told]], bug: bugs.Bug | None, folder: Path) -> None:
    """Live in this process, and end it."""
    status = 1
    try:
        os.setpgrp()
        faulthandler.register(signal.SIGXCPU, file=pipe, chain=True)
        resource.setrlimit(resource.RLIMIT_CPU, (_LONGEST_S, _LONGEST_S + 1))
        gc.disable()  # there is enough memory for one history
        folder.mkdir()
        tempfile.tempdir = str(folder)
        if bug is not None:
            bugs.plant(bug)
        told = live()
        shutil.rmtree(folder)
        with open(pipe, "w") as file:
            file.writelines(json.dumps(asdict(each)) + "\n" for each in told)
        status = 0
    except Exception:  # noqa: BLE001 - any error is told
        os.write(pipe, traceback.format_exc().encode())
    finally:
        os._exit(status)


def _new_folder() -> Path:
    """Return a new folder for the files of the workers. Removes those of runs that were killed."""
    for left in Path(_FOLDER).parent.glob(f"{Path(_FOLDER).name}*"):
        if HAS_PROC and not Path("/proc", left.name.split("-")[2]).exists():
            shutil.rmtree(left, ignore_errors=True)
    return Path(tempfile.mkdtemp(prefix=f"{_FOLDER}{os.getpid()}-"))
