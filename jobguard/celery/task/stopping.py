"""Stop a running body before its worker's lease expires, or when its claim is gone.

A thread, the watchdog, looks at the lease. Shortly before the lease expires, it sends the process a signal of
our own, whose handler raises RunAborted inside the body. It does so again if the body has swallowed that. If
the body still runs just before the lease expires, the watchdog kills the process. So a body is stopped in
time even if the main process hangs. A spared body has more time: see worker/leases/spared_time.py.

If the whole worker was paused, the watchdog wakes before the main process has renewed the lease. So a
watchdog that has overslept waits a moment for that renewal. The time for the kill does not move.

The process of a stopped body then retires: it lets Celery finish the task, and exits with all its threads.
If the process is still there one TTL after the stop, the watchdog kills it.
The main process kills the body's programs (worker/claims/reaper.py), and only then frees its claim.

Celery's soft time limit (SIGUSR1) would not do, because a body's `except Exception` catches it.

To add a reason to stop a body, call its `flag` in `Watchdog._look`. body_end.py has the run's verdict if the
body then ends, and `free_claim` in worker/claims/dead_claims.py if its process had to be killed.

Invariant: a signal stops only the body that it was sent for, and never code outside a body.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from math import inf
from types import FrameType
from typing import Any

from jobguard.celery.task.pool.shared_files import NOT_SPARED, Rival, Sparing, WorkerDirectory, WorkerLease
from jobguard.errors import JobguardError
from jobguard.system.clock import boottime
from jobguard.system.terminal import foreground_group
from jobguard.system.threads import start_without_signals

RESEND_S = 0.25

CLAIM_TAKEN = "its claim was taken from it, as when a person stops the run"
KEY_TAKEN = "another call took its key while the worker had no lease"
LEASE_ENDED = "the worker's lease ended before the body began"
NOT_RENEWED = "the worker's lease was not renewed in time, so the job may start elsewhere"
UNREACHABLE = "the worker's lease was not renewed, and remote control did not reach it either"

# After this many rounds without a body, the watchdog sleeps until the next body begins.
_QUIET_ROUNDS = 8
# The share of a body's time to stop for which its clean-up is left alone.
_CLEAN_UP = 0.7


class RunAborted(BaseException):
    """Raised inside a body to stop it. Neither `except Exception` nor `except SystemExit` catches it."""


@dataclass(slots=True, eq=False)
class StoppableBody:
    """A call of a task's body that can be stopped. `flagged` is the reason to stop, once there is one.

    `nonce` names its claim. A body that `may_be_spared` is spared as soon as it has its key on the lock
    lease. `regain` puts its key on a new lease, and returns False if another call has the key. `warned` means
    that `check()` has raised, so the body may have left work undone. A clean-up that outlasts `clean_up_s` is
    interrupted once, so that the blocks around it still run.
    """

    nonce: str
    frame: FrameType | None = field(default=None, repr=False)
    flagged: str | None = None
    flagged_at: float = 0.0
    sparing: Sparing = NOT_SPARED
    may_be_spared: bool = False
    regain: Callable[[int], bool] | None = None
    regained_on: int = 0
    warned: bool = False
    clean_up_s: float = inf
    began: float = inf

    def flag(self, reason: str, at: float) -> None:
        """Mark the body to be stopped. Its attempt then counts as lost, however the body ends."""
        if self.flagged is None:
            self.flagged_at = at
            self.flagged = reason

    def call(self, body: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        # The signal's handler looks for this frame in the stack, to know that it has interrupted the body.
        self.frame = sys._getframe()
        try:
            return body(*args, **kwargs)
        finally:
            self.frame = None


class Stopper:
    """Interrupts the body that runs in this process's main thread, by sending a signal."""

    def __init__(self, signum: int) -> None:
        self.signum = signum
        self._body: StoppableBody | None = None

    def arm(self, body: StoppableBody) -> None:
        # A library may have replaced our handler.
        if signal.getsignal(self.signum) != self._on_signal:
            signal.signal(self.signum, self._on_signal)
        self._body = body

    def disarm(self) -> None:
        self._body = None

    def interrupt(self, body: StoppableBody) -> None:
        if self._body is body:
            # Send the signal to the main thread, so that it also interrupts a blocking call there.
            signal.pthread_kill(threading.main_thread().ident or 0, self.signum)

    def _on_signal(self, _signum: int, interrupted: FrameType | None) -> None:
        body = self._body
        if body is None or body.flagged is None or body.frame is None:
            return
        if _is_cleaning_up():
            if boottime() < body.flagged_at + body.clean_up_s:
                return
            body.clean_up_s = inf
        # The signal may come just before or after the body. Then the body's frame is not found, nothing is
        # raised, and the watchdog sends the signal again a moment later.
        frame = interrupted.f_back if interrupted is not None else None
        while frame is not None:
            if frame is body.frame:
                _let_psycopg_cancel()
                raise RunAborted(body.flagged)
            frame = frame.f_back


def _let_psycopg_cancel() -> None:
    """Add RunAborted to the exceptions at which psycopg 3.2 and later cancel a running statement."""
    module: Any = sys.modules.get("psycopg.connection")
    known = getattr(module, "_INTERRUPTED", None)
    # Before libpq 17, no signal interrupts a cancel, so an unreachable database would prevent all clean-up.
    if known and module.capabilities.has_cancel_safe():
        module._INTERRUPTED = (*known, RunAborted) if isinstance(known, tuple) else (known, RunAborted)


def _is_cleaning_up() -> bool:
    """Whether the interrupted code is handling RunAborted, as a `finally` block does."""
    error = sys.exception()
    while error is not None and not isinstance(error, RunAborted):
        error = error.__context__
    return error is not None


class Watchdog:
    """A thread that stops a running body when its worker's lease is about to expire, or its claim is gone."""

    def __init__(self, directory: WorkerDirectory, signum: int) -> None:
        self._directory = directory
        self._lease_file = directory.lease_file()
        self._stopper = Stopper(signum)
        self._watched: tuple[StoppableBody, WorkerLease] | None = None
        self._wake = threading.Event()
        self._looked_at = -inf
        self._patient_until = -inf
        self.is_retiring = False
        self._thread: threading.Thread | None = None

    def watch(self, body: StoppableBody, lease: WorkerLease) -> None:
        body.clean_up_s, body.began = _CLEAN_UP * lease.grace, boottime()
        self._stopper.arm(body)
        self._watched = body, lease
        if not self._wake.is_set():
            self._wake.set()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="jobguard-watchdog", daemon=True)
            start_without_signals(self._thread.start)

    def unwatch(self, *, retires: bool) -> None:
        """Stop sending signals. A process that retires may still be killed, because its threads work on."""
        self._stopper.disarm()
        self.is_retiring = retires
        if not retires:
            self._watched = None

    def _run(self) -> None:
        quiet = 0
        while True:
            watched = self._watched
            quiet = quiet + 1 if watched is None else 0
            # Sleep only when no body has come for a while. To wake this thread for every body would cost each
            # of them a switch of threads.
            if quiet > _QUIET_ROUNDS:
                # Clear the event first, so that a body that begins now either wakes us or is seen.
                self._wake.clear()
                if self._watched is None:
                    self._wake.wait()
                quiet = 0
            elif watched is None:
                time.sleep(RESEND_S)
            else:
                body, lease = watched
                self._look(body, lease)
                time.sleep(min(RESEND_S, lease.ttl / 40))

    def _look(self, body: StoppableBody, lease: WorkerLease) -> None:
        """Stop the body if its lease or claim is lost. Kill the process if the body does not stop in time."""
        if body.regain and (new := self._lease_file.read().id) not in (0, lease.id, body.regained_on):
            # If the store does not answer, the next look tries again.
            with suppress(JobguardError):
                if not body.regain(new):
                    body.flag(KEY_TAKEN, boottime())
                body.regained_on = new
        now = boottime()
        current = self._lease_file.read().for_body(lease.id, lease.ttl, body.sparing)
        self._note_look(now, body, patience_s=lease.grace / 2)
        awaits_renewal = now < min(self._patient_until, current.kill_at)
        if current.id != lease.id:
            body.flag("the worker's lease was lost, so the job may start elsewhere", now)
        elif now >= current.stop_at and not awaits_renewal:
            # The body's time to stop began at `stop_at`, even if we notice later, because the body must be
            # gone before the lease expires.
            body.flag(why_late(body.sparing), current.stop_at)
        elif self._directory.is_asked_to_stop(body.nonce):
            body.flag(CLAIM_TAKEN, now)
        if body.flagged is None:
            return
        self._stopper.interrupt(body)
        is_overdue = now - body.flagged_at >= lease.grace
        # Celery's hooks get more time while the lease lives. It is limited, because a handler of the
        # process's shutdown may resume the stopped task, as when it runs the task's event loop.
        if self.is_retiring and current.id == lease.id:
            is_overdue = now >= min(current.kill_at, body.flagged_at + lease.ttl)
        if is_overdue and (body.frame is not None or self.is_retiring):
            self._directory.note_kill(os.getpid(), body.flagged)
            kill_group(os.getpid())

    def _note_look(self, now: float, body: StoppableBody, patience_s: float) -> None:
        """If the body was not looked at for `patience_s`, give the main process as long to renew."""
        if now - max(self._looked_at, body.began) > patience_s:
            self._patient_until = now + patience_s
        self._looked_at = now


def why_late(sparing: Sparing) -> str:
    return UNREACHABLE if sparing.rival in (Rival.NEXT_RUN, Rival.REDELIVERY) else NOT_RENEWED


@contextmanager
def without_soft_limit() -> Iterator[None]:
    """Ignore Celery's soft time limit during a `with` block that records an outcome or sends a message.

    The limit is for the task's body. If it interrupted that block, the outcome would be unknown.
    """
    before = signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, before or signal.SIG_DFL)


def lead_group() -> None:
    """Make this process lead a process group, so that killing the group also ends what the body started."""
    # A process that gets this error leads a group already.
    with suppress(PermissionError):
        if foreground_group() is None:
            os.setpgid(0, 0)
        else:
            # Leave the terminal too, or it would suspend the group when a program such as ffmpeg uses it.
            os.setsid()


def kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        if os.getpgid(pid) == pid:
            os.killpg(pid, signal.SIGKILL)
        else:
            os.kill(pid, signal.SIGKILL)
