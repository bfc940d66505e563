"""Hosts and processes of the simulated fleet, and what the operating system does for them."""

import itertools
import signal
import sys
from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import dataclass, field
from functools import cache
from typing import Any, NamedTuple

from tests.simulation.fleet.kernel import Host, Kernel, Process, Strand

Handler = Any  # what signal.signal takes


class Slot(NamedTuple):
    """A place for process-wide state: an attribute of a module or of another object that lives as long."""

    owner: Any
    name: str
    first: Any  # the value in a new program
    fork: Callable[[Any], Any] = copy  # from a parent's value to its child's


class Program:
    """The process-wide state of one process, which is put in place while the process runs."""

    common: list[Slot] = []
    loaded: Program | None = None

    def __init__(self, slots: list[Slot] | None = None, values: list[Any] | None = None) -> None:
        self._slots = list(self.common if slots is None else slots)
        self._values = [copy(slot.first) for slot in self._slots] if values is None else values
        self._get, self._set = _accessors(self._slots)

    def add(self, *slots: Slot) -> None:
        """Add state that only this program has. Call it while the program runs."""
        self._slots += slots
        self._get, self._set = _accessors(self._slots)

    def fork(self) -> Program:
        """Return the state of a child of the process that runs now."""
        values = zip(self._slots, self._get(), strict=True)
        return Program(self._slots, [slot.fork(value) for slot, value in values])

    def load(self) -> None:
        before = Program.loaded
        if before is not self:
            if before is not None:
                before._values = before._get()
            self._set(self._values)
            Program.loaded = self


def _accessors(slots: list[Slot]) -> tuple[Callable[[], list[Any]], Callable[[list[Any]], None]]:
    """Make functions that read and write all slots, because this happens thousands of times a second."""
    get, put = _maker(tuple(slot.name for slot in slots))(*(slot.owner for slot in slots))
    return get, put


@cache
def _maker(names: tuple[str, ...]) -> Callable[..., Any]:
    owners = ", ".join(f"o{number}" for number in range(len(names)))
    places = ", ".join(f"o{number}.{name}" for number, name in enumerate(names))
    found: dict[str, Any] = {}
    exec(  # the owners are variables of a function, which are read twice as fast as globals
        f"def make({owners}):\n"
        f"    def get(): return [{places}]\n"
        f"    def put(values): [{places}] = values\n"
        f"    return get, put",
        found,
    )
    return found["make"]  # type: ignore[no-any-return]


@dataclass(eq=False)
class SimProcess(Process):
    """One simulated process. Its main strand runs `main`, and signals interrupt that strand."""

    system: System
    host: Host
    name: str
    pid: int
    parent: SimProcess | None
    program: Program
    handlers: dict[int, Handler] = field(default_factory=dict)
    group: int = 0
    connected_at: float = float("inf")  # to the broker, the last time
    hidden_until: float = 0.0  # no beat could find out before that this worker has no guard
    told_to_stop_at: float = float("inf")  # a worker answers no questions while its last bodies end
    exit_status: int | None = None
    exited_at: float = float("inf")
    reaped: bool = False
    store_answered_at: float = float("-inf")
    renewed_at: list[float] = field(default_factory=list)  # when it sent each grant or keepalive with success
    met_clusters: dict[int, float] = field(default_factory=dict)  # when each store first answered, by its id
    on_exit: list[Callable[[], None]] = field(default_factory=list)
    main: Strand = field(init=False)
    strands: list[Strand] = field(default_factory=list)
    signals: list[int] = field(default_factory=list)
    is_retiring: bool = False

    def activate(self) -> None:
        self.program.load()

    def spawn(self, target: Callable[[], Any], name: str) -> Strand:
        strand = self.system.kernel.spawn(self, target, name)
        # A thread gets the number of one that has ended, as with glibc. Celery names reply queues after it.
        self.strands = [each for each in self.strands if not each.greenlet.dead]
        taken = {each.ident for each in self.strands}
        strand.ident = next(each for each in itertools.count(1000 * self.pid) if each not in taken)
        self.strands.append(strand)
        return strand

    # --- its end ---

    def crashed(self, strand: Strand, error: BaseException) -> None:
        if strand is self.main:
            status = error.code if isinstance(error, SystemExit) else 1
            if not isinstance(error, SystemExit):
                self.system.note_crash(self, strand, error)
            self.exit(status if isinstance(status, int) else int(status is not None))
        elif not isinstance(error, SystemExit):
            self.system.note_crash(self, strand, error)

    def exit(self, status: int) -> None:
        """End the process. None of its code runs after this call, apart from the caller's own last steps."""
        if not self.alive:
            return
        self.alive = False
        self.exit_status, self.exited_at = status, self.system.kernel.now
        for call in self.on_exit:
            self.system.kernel.call_at(self.system.kernel.now, call)

    # --- signals ---

    def signal(self, number: int) -> None:
        if not self.alive:
            return
        if number == signal.SIGKILL:
            self.exit(-number)
            return
        if number == signal.SIGTERM:
            self.told_to_stop_at = min(self.system.kernel.now, self.told_to_stop_at)
        self.signals.append(number)
        if self.main is not self.system.kernel.running:
            self.system.kernel.nudge(self.main)

    def interrupt(self, strand: Strand) -> None:
        if strand is not self.main:
            return
        while self.signals:
            self.handle(self.signals.pop(0))

    def handle(self, number: int) -> None:
        """Run the handler, as Python does between two instructions of the main thread."""
        handler = self.handlers.get(number, signal.SIG_DFL)
        if handler is signal.SIG_IGN or (handler == signal.SIG_DFL and number == signal.SIGCHLD):
            return
        if handler == signal.SIG_DFL:
            self.exit(-number)
            self.system.kernel.pause(None)
        # A handler gets the frame that it interrupts, which is its caller in a traceback.
        handler(number, sys._getframe())


class System:
    """All hosts and processes, and the kernel that runs them."""

    def __init__(self, kernel: Kernel) -> None:
        self.kernel = kernel
        self.processes: dict[int, SimProcess] = {}
        self.crashes: list[tuple[SimProcess, str, BaseException]] = []
        self.mapped: dict[int, bytearray] = {}  # files in memory, by inode
        self._pids: Iterator[int] = itertools.count(1001)

    def start(
        self,
        host: Host,
        name: str,
        main: Callable[[], Any],
        *,
        parent: SimProcess | None = None,
    ) -> SimProcess:
        """Start a process. It is a fork of `parent`, which must run now, or else a new program."""
        process = SimProcess(
            self,
            host,
            name,
            next(self._pids),
            parent,
            parent.program.fork() if parent else Program(),
            handlers=dict(parent.handlers) if parent else {},
        )
        process.group = parent.group if parent else process.pid
        process.stopped_until = host.suspended_until
        self.processes[process.pid] = process

        def live() -> None:
            main()
            process.exit(0)

        process.main = process.spawn(live, "MainThread")
        return process

    @property
    def running(self) -> SimProcess | None:
        strand = self.kernel.running
        return None if strand is None else strand.process  # type: ignore[return-value]

    def note_crash(self, process: SimProcess, strand: Strand, error: BaseException) -> None:
        self.crashes.append((process, strand.name, error))
