"""Put simulated clocks, threads, processes and randomness in place of the standard library's.

Celery, kombu and jobguard read clocks and start threads by these names alone. So all of them are simulated in
the same way, and their code needs nothing for it. Call `install` before they are imported, and
`install_datetime` after. Outside a history, every name does what it did before.

Invariant: a real process runs histories and nothing else once this is installed.
"""

import _thread
import datetime as datetimes
import mmap
import os
import queue
import random
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from tests.simulation.fleet.kernel import READ_S, Event, Kernel, Lock, Strand
from tests.simulation.fleet.processes import SimProcess, System

EPOCH = 1_238_263_140.0  # 2009-03-28 17:59 in UTC: see clock_changes.py
BOOT = 10_000.0  # the monotonic clocks of all hosts at the beginning

_real = SimpleNamespace(
    monotonic=time.monotonic,
    time=time.time,
    sleep=time.sleep,
    clock_gettime=time.clock_gettime,
    getpid=os.getpid,
    kill=os.kill,
    urandom=os.urandom,
    listdir=os.listdir,
    scandir=os.scandir,
    gethostname=socket.gethostname,
    get_ident=threading.get_ident,
    current_thread=threading.current_thread,
    main_thread=threading.main_thread,
    Thread=threading.Thread,
    mmap=mmap.mmap,
    datetime=datetimes.datetime,
)
system: System | None = None


def begin(kernel: Kernel) -> System:
    """Let the names mean a new history from now on."""
    global system
    system = System(kernel)
    Lock.kernel = kernel
    random.seed(kernel.random.random())
    return system


def draw_anew(seed: str) -> None:
    """Draw other random numbers from now on."""
    assert system is not None
    system.kernel.random.seed(seed)
    random.seed(system.kernel.random.random())


def _strand() -> Strand | None:
    return None if system is None else system.kernel.running


def _process() -> SimProcess | None:
    return None if system is None else system.running


# --- clocks ---


def _monotonic() -> float:
    if system is None:
        return float(_real.monotonic())
    kernel = system.kernel
    kernel.now += READ_S
    return BOOT + kernel.now - (kernel.running.process.host.slept_s if kernel.running else 0.0)


def _time() -> float:
    if system is None:
        return float(_real.time())
    kernel = system.kernel
    kernel.now += READ_S
    return EPOCH + kernel.now + (kernel.running.process.host.clock_ahead_s if kernel.running else 0.0)


def _clock_gettime(clock: int) -> float:
    if system is None:
        return float(_real.clock_gettime(clock))
    if clock == time.CLOCK_BOOTTIME:
        system.kernel.now += READ_S
        return BOOT + system.kernel.now
    return _time() if clock == time.CLOCK_REALTIME else _monotonic()


def _sleep(seconds: float) -> None:
    if system is None or system.kernel.running is None:
        _real.sleep(seconds)
    else:
        system.kernel.sleep(seconds)


class _OfEveryDatetime(type):
    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, _real.datetime)


class _Datetime(datetimes.datetime, metaclass=_OfEveryDatetime):
    """Takes the place of `datetime`. Its objects are ordinary ones."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return _real.datetime(*args, **kwargs)

    @classmethod
    def now(cls, tz: Any = None) -> Any:
        return _real.datetime.fromtimestamp(_time(), tz)

    @classmethod
    def utcnow(cls) -> Any:
        return _real.datetime.fromtimestamp(_time(), datetimes.UTC).replace(tzinfo=None)


# --- threads ---


class _Thread(threading.Thread):
    """A thread of a simulated process."""

    _strand: Strand | None = None

    def start(self) -> None:
        process = _process()
        if process is None:
            raise RuntimeError("threads are started by simulated processes alone")
        self._over = threading.Event()
        self._strand = process.spawn(self._live, self.name)
        self._strand.thread = self

    def _live(self) -> None:
        try:
            self.run()
        finally:
            self._over.set()

    def join(self, timeout: float | None = None) -> None:
        if self._strand is not None:
            self._over.wait(timeout)

    def is_alive(self) -> bool:
        return self._strand is not None and not self._over.is_set()

    @property
    def ident(self) -> int | None:
        return None if self._strand is None else self._strand.ident


def _current_thread() -> Any:
    strand = _strand()
    if strand is None:
        return _real.current_thread()
    if strand.thread is None:  # the first thread of its process
        strand.thread = _Thread(name="MainThread", daemon=False)
        strand.thread._strand = strand
    return strand.thread


def _main_thread() -> Any:
    process = _process()
    if process is None:
        return _real.main_thread()
    if process.main.thread is None:
        process.main.thread = _Thread(name="MainThread", daemon=False)
        process.main.thread._strand = process.main
    return process.main.thread


def _get_ident() -> int:
    strand = system and system.kernel.running
    return strand.ident if strand else int(_real.get_ident())


class _Local:
    """Takes the place of `threading.local`. Each access first puts the attributes of its thread in place."""

    __slots__ = ("__dict__", "_arguments", "_by_strand")

    def __new__(cls, *args: Any, **kwargs: Any) -> _Local:
        local = object.__new__(cls)
        object.__setattr__(local, "_arguments", (args, kwargs))
        object.__setattr__(local, "_by_strand", {_strand(): object.__getattribute__(local, "__dict__")})
        return local

    def __getattribute__(self, name: str) -> Any:
        return object.__getattribute__(_of_this_thread(self), name)

    def __setattr__(self, name: str, value: Any) -> None:
        object.__setattr__(_of_this_thread(self), name, value)

    def __delattr__(self, name: str) -> None:
        object.__delattr__(_of_this_thread(self), name)


def _of_this_thread(local: _Local) -> _Local:
    strand, by_strand = _strand(), object.__getattribute__(local, "_by_strand")
    is_new = strand not in by_strand
    object.__setattr__(local, "__dict__", by_strand.setdefault(strand, {}))
    if is_new:
        args, kwargs = object.__getattribute__(local, "_arguments")
        type(local).__init__(local, *args, **kwargs)
    return local


# --- files ---


def _listdir(path: Any = ".") -> list[Any]:
    """List a folder by name. The real order depends on the file system, and differs in a copy."""
    return sorted(_real.listdir(path))


class _Scandir(Iterator[Any], AbstractContextManager[Any]):
    def __init__(self, path: Any = ".") -> None:
        self._entries = iter(sorted(_real.scandir(path), key=attrgetter("name")))

    def __next__(self) -> Any:
        return next(self._entries)

    def __exit__(self, *_: object) -> None: ...


def _mmap(descriptor: int, length: int, **options: Any) -> Any:
    """Map a file into memory that all simulated processes share, and no real one. The file stays empty."""
    if system is None or descriptor == -1:
        return _real.mmap(descriptor, length, **options)
    return system.mapped.setdefault(os.fstat(descriptor).st_ino, bytearray(length))


# --- processes and signals ---


def _getpid() -> int:
    process = _process()
    return int(_real.getpid()) if process is None else process.pid


def _gethostname() -> str:
    process = _process()
    return str(_real.gethostname()) if process is None else process.host.name


def _urandom(size: int) -> bytes:
    return bytes(_real.urandom(size)) if system is None else system.kernel.random.randbytes(size)


def _found(pid: int) -> SimProcess:
    assert system is not None
    process, own = system.processes.get(pid), system.running
    if process is None or process.reaped or (own is not None and process.host is not own.host):
        raise ProcessLookupError(f"no process {pid}")
    return process


def _kill(pid: int, number: int) -> None:
    if system is None:
        _real.kill(pid, number)
        return
    process = _found(pid)
    if number:
        process.signal(number)
        _stop_if_dead()


def _killpg(group: int, number: int) -> None:
    assert system is not None
    own = system.running
    members = [
        each
        for each in system.processes.values()
        if each.group == group and not each.reaped and (own is None or each.host is own.host)
    ]
    if not members:
        raise ProcessLookupError(f"no group {group}")
    for each in members:
        if number:
            each.signal(number)
    _stop_if_dead()


def _stop_if_dead() -> None:
    """A process that has killed itself does not go on."""
    process = _process()
    if process is not None and not process.alive:
        process.system.kernel.pause(None)


def _getpgid(pid: int) -> int:
    return _found(pid or _getpid()).group


def _setpgid(pid: int, group: int) -> None:
    process = _found(pid or _getpid())
    process.group = group or process.pid


def _waitid(_kind: int, pid: int, _options: int) -> object | None:
    assert system is not None
    process = system.processes.get(pid)
    if process is None or process.reaped or process.parent is not system.running:
        raise ChildProcessError(f"no child {pid}")
    return None if process.alive else process.exit_status


def _signal(number: int, handler: Any) -> Any:
    process = _process()
    if process is None:
        return _real_signal(number, handler)
    before = process.handlers.get(number, signal.SIG_DFL)
    process.handlers[number] = handler
    return before


def _getsignal(number: int) -> Any:
    process = _process()
    return _real_getsignal(number) if process is None else process.handlers.get(number, signal.SIG_DFL)


def _pthread_kill(_ident: int, number: int) -> None:
    process = _process()
    assert process is not None
    process.signal(number)


_real_signal, _real_getsignal = signal.signal, signal.getsignal


def install() -> None:
    os.environ.clear()  # CELERY_BROKER_URL would lead to a real broker, and JOBGUARD_* to another history
    os.environ["TZ"] = "UTC"
    time.tzset()
    threading.Lock = threading._allocate_lock = Lock  # type: ignore[assignment,attr-defined,misc]
    threading.RLock = threading._PyRLock  # type: ignore[assignment,attr-defined,misc]
    threading.Event = Event  # type: ignore[assignment,misc]
    threading.get_ident = _get_ident
    threading.current_thread = _current_thread
    threading.main_thread = _main_thread
    threading.local = _Local  # type: ignore[misc,assignment]
    threading._time = _monotonic  # type: ignore[attr-defined]
    threading.Thread = _Thread  # type: ignore[misc]
    _thread.get_ident = _get_ident
    queue.SimpleQueue = queue._PySimpleQueue  # type: ignore[attr-defined,misc]
    time.monotonic = time.perf_counter = _monotonic
    time.time, time.sleep, time.clock_gettime = _time, _sleep, _clock_gettime
    # The simulated hosts run Linux, whatever this machine runs.
    time.CLOCK_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", -1)  # type: ignore[misc]
    time.thread_time = lambda: 0.0  # work takes no virtual time
    os.getpid, os.urandom = _getpid, _urandom
    os.register_at_fork = lambda **_: None  # only whole histories really fork, and must not notice
    random._urandom = _urandom  # type: ignore[attr-defined]
    os.kill, os.killpg, os.getpgid, os.setpgid = _kill, _killpg, _getpgid, _setpgid
    os.setsid = lambda: _setpgid(0, 0)
    os.waitid = _waitid  # type: ignore[assignment]
    os.listdir, os.scandir = _listdir, _Scandir  # type: ignore[assignment]
    socket.gethostname = _gethostname
    mmap.mmap = _mmap  # type: ignore[assignment,misc]
    # Celery formats the traceback of each failure. To underline a part of each line, Python would parse it.
    traceback._extract_caret_anchors_from_line_segment = lambda _: None  # type: ignore[attr-defined]
    signal.signal, signal.getsignal, signal.pthread_kill = _signal, _getsignal, _pthread_kill


def install_datetime(*packages: str) -> None:
    """Replace `datetime` in all modules of these packages that have been imported."""
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] in packages]
    for module in modules:
        for value in list(vars(module).values()):
            if isinstance(value, type):
                getattr(value, "__annotations__", None)  # Python evaluates them when first asked for
    for module in modules:
        for attribute, value in list(vars(module).items()):
            if value is _real.datetime:
                setattr(module, attribute, _Datetime)
    datetimes.datetime = _Datetime  # type: ignore[misc]
