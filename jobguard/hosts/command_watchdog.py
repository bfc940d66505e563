"""Stop a command before its lease can pass to another host, even if the process that started it cannot.

`jobguard run` starts this file as a program of its own. The command is the watchdog's child, and leads a
process group:

    jobguard run ── orders ──▶ watchdog ── starts, stops ──▶ command and its children
                 ◀─ reports ──

The watchdog knows until when the lease lives, and `jobguard run` extends that time with each renewal. Say
that the lease lasts 15 seconds, and `jobguard run` hangs right after a renewal. No further order comes, so
the watchdog sends SIGTERM after 12 seconds, and SIGKILL shortly before the lease ends. If `jobguard run` is
killed, the pipe of orders closes, and the watchdog stops the command at once. If the whole host was paused,
the watchdog first waits a moment for the renewal, but its SIGKILL comes no later.

Only the standard library is imported, and little of it, so the watchdog starts quickly and stays small.

Invariant: the watchdog ends only when no descendant of the command is left, in whatever process group. Only
a daemon is out of its care: a process that has called `setsid`, and whose parent has ended.
"""

import errno
import os
import select
import signal
import sys
import time
from collections import namedtuple
from collections.abc import Container, Iterator
from contextlib import suppress

GRACE_S = 10.0
"""How long a command may take to end after SIGTERM. It gets less if its lease ends before."""

LEFT_BEHIND_S = 2.0
"""How long the command's children may outlive it. One may be a `tee` that still reads its output."""

LEASE = "lease"
TIMEOUT = "timeout"
"""Why a command was stopped."""

_NEVER = float("inf")
# SIGTERM is held back for this long, to see whether its sender signals the other processes, too.
_WITNESS_S = 0.25
_SAME_SIGNAL_S = 2.0
_LOOK_AGAIN_S = 0.05
# Sleeps are short, because `poll` does not count the time while the machine is suspended.
_LONGEST_SLEEP_S = 1.0

IGNORED = (
    *(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2),
    *(signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU),
)
"""A terminal or systemd may send these to all processes at once. The watchdog has to outlive the command.

It is started with these signals blocked. If one ended it just after the fork, the command would get SIGKILL.
"""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36

Process = namedtuple("Process", "pid parent group session start_tick is_zombie")


class Group:
    """A command and its descendants, which end by themselves, or by SIGTERM and then SIGKILL.

    All of them must be descendants of this process. The processes `others`, and those in the process group
    `spared`, are left alone.

    - `leader` is the command's pid, and the id of its process group.
    - `stop_at` and `kill_at` are when SIGTERM and SIGKILL are due, unless the lease is renewed.
    - `status` is the leader's, as `os.waitpid` returns it. It is None while the leader runs.
    - `stopped` is LEASE or TIMEOUT if we stopped the leader.
    - `cut_short` says that we stopped processes that had outlived the leader.
    - `witnessed_at` is when this process itself last got SIGTERM.
    """

    def __init__(
        self,
        leader: int,
        clock: int,
        stop_at: float,
        kill_at: float,
        *,
        spared: int = 0,
        others: Container[int] = (),
    ) -> None:
        self.leader = leader
        self.stop_at = stop_at
        self.kill_at = kill_at
        self.status: int | None = None
        self.stopped = ""
        self.cut_short = False
        self.witnessed_at = -_NEVER
        self._clock = clock
        self._spared = spared
        self._others = others
        self._stop_early_at = self._timeout_at = self._pass_on_at = _NEVER
        self._stopping = ""
        # This is when `stop_if_due` expects its next call at the latest.
        self._expected_at = _NEVER
        self._patient_until = -_NEVER
        # These processes have got SIGTERM.
        self._terminated: set[int] = set()
        # The command has begun these sessions, as `su -c` does.
        self._sessions: set[int] = set()
        # Once the process group is empty, it gets no more signals, because another process may get its id.
        self._has_process_group = True

    def now(self) -> float:
        return time.clock_gettime(self._clock)

    def stop_in(self, seconds: float = 0.0) -> None:
        """Stop the group in `seconds`, even if its lease lives on."""
        self._stop_early_at = min(self._stop_early_at, self.now() + seconds)

    def time_out_in(self, seconds: float) -> None:
        self._timeout_at = self.now() + seconds
        self.stop_in(seconds)

    def pass_on(self, number: int) -> None:
        """Pass on a signal that `jobguard run` has got."""
        if number == signal.SIGTERM:
            self._pass_on_at = min(self._pass_on_at, self.now() + _WITNESS_S)
        else:
            if number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
                self._note_sessions()
            self._signal_process_group(number)

    def _note_sessions(self) -> None:
        """Note the sessions that the command has begun. Once a parent has ended, they look like daemons'."""
        if self.status is None:
            self._sessions |= {process.session for process in _processes_below(self.leader)}

    def is_gone(self) -> bool:
        return not self._signal_process_group(0) and not self._members()

    def _members(self) -> dict[int, int]:
        groups_by_pid = descendants(self._sessions).items()
        return {
            pid: group for pid, group in groups_by_pid if group != self._spared and pid not in self._others
        }

    def _signal_process_group(self, number: int) -> bool:
        """Send a signal to the command's own process group. Returns False if that is empty."""
        try:
            if self._has_process_group:
                os.killpg(self.leader, number)
        except ProcessLookupError:
            self._has_process_group = False
        # The group has only processes of another user, as after `sudo`.
        except PermissionError:
            pass
        return self._has_process_group

    def signal_all(self, number: int) -> set[int]:
        """Send a signal once to each process, and return their ids."""
        self._note_sessions()
        members = self._members()
        self._signal_process_group(number)
        signal_each({pid for pid, group in members.items() if group != self.leader}, number)
        return {self.leader, *members}

    def reap(self) -> int:
        """Collect the children that have ended. Returns the signal that has suspended the leader, or 0."""
        suspended = 0
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG | os.WUNTRACED)) != (0, 0):
                pid, status = child
                if pid == self.leader and os.WIFSTOPPED(status):
                    suspended = os.WSTOPSIG(status)
                elif pid == self.leader and self.status is None:
                    self.status = status
                    self.stopped = self._stopping
                    self.stop_in(LEFT_BEHIND_S)
        return suspended

    def stop_if_due(self) -> float:
        """Stop the group if it is time. Returns after how many seconds at most to call this again."""
        now = self.now()
        stop_at = min(self._lease_stop_at(now), self._stop_early_at)
        due = now >= stop_at
        if not self._stopping and self._pass_on_at < _NEVER and (due or now >= self._pass_on_at):
            self._pass_on_sigterm(now)
        if not self._stopping and due:
            self._stopping = TIMEOUT if now >= self._timeout_at else LEASE
            self.kill_at = min(self.kill_at, now + GRACE_S)
            self._terminate()
        if now >= self.kill_at:
            self.cut_short |= self.status is not None
            self.signal_all(signal.SIGKILL)
        if self._stopping or self.status is not None:
            sleep_s = _LOOK_AGAIN_S
        else:
            sleep_s = min(stop_at - now, self._pass_on_at - now, _LONGEST_SLEEP_S)
        self._expected_at = now + sleep_s
        return sleep_s

    def _lease_stop_at(self, now: float) -> float:
        """Return when the lease makes SIGTERM due. After oversleeping, leave time for a renewal."""
        patience_s = (self.kill_at - self.stop_at) / 2
        if now - self._expected_at > patience_s:
            self._patient_until = now + patience_s
        return max(self.stop_at, min(self._patient_until, self.kill_at))

    def _pass_on_sigterm(self, now: float) -> None:
        """Send SIGTERM, unless its sender has signalled every process, as systemd and a shutdown do.

        We assume that if the watchdog has just got SIGTERM, too. A repeated SIGTERM is always passed on.
        """
        self._pass_on_at = _NEVER
        if not self._terminated and now - self.witnessed_at < _SAME_SIGNAL_S:
            self._terminated = {self.leader, *self._members()}
        else:
            self.cut_short |= self.status is not None and not self._terminated
            self._terminated |= self.signal_all(signal.SIGTERM)

    def _terminate(self) -> None:
        """Send SIGTERM to the processes that have not got it, because many take a second one for SIGKILL."""
        if self._terminated:
            others = self._members().keys() - self._terminated
            signal_each(others, signal.SIGTERM)
        else:
            others = self.signal_all(signal.SIGTERM)
        self.cut_short |= self.status is not None and bool(others)
        # Resume them all, because a suspended process would not see the SIGTERM.
        self.signal_all(signal.SIGCONT)

    def extend(self, stop_at: float, kill_at: float) -> None:
        if not self._stopping:
            self.stop_at = stop_at
            self.kill_at = kill_at


def signal_each(pids: set[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def descendants(sessions: Container[int] = ()) -> dict[int, int]:
    """Return the process group of each descendant in this process's session, or in one of the `sessions`."""
    own_session = os.getsid(0)
    below = _processes_below(os.getpid())
    return {
        process.pid: process.group
        for process in below
        if process.session == own_session or process.session in sessions
    }


def processes() -> Iterator[Process]:
    """Yield the processes of this host. Without /proc, or with another PID namespace's, there are none."""
    if os.path.realpath("/proc/self") == f"/proc/{os.getpid()}":
        for name in filter(str.isdigit, os.listdir("/proc")):
            # The process may have ended since /proc was listed.
            with suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb") as stat:
                state, *numbers = stat.read().rpartition(b")")[2].split()
                yield Process._make((int(name), *map(int, numbers[:3]), int(numbers[18]), state == b"Z"))


def _processes_below(ancestor: int) -> list[Process]:
    """Return the descendants of this process or its child."""
    try:
        # This raises OSError if there is no child, which saves reading /proc. macOS may lack the function.
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except OSError, AttributeError:
        return []
    children: dict[int, list[Process]] = {}
    for process in processes():
        children.setdefault(process.parent, []).append(process)
    below = children.pop(ancestor, [])
    for process in below:
        below += children.pop(process.pid, ())
    # Our own child counts until it is reaped, because it may have forked after /proc was listed.
    return [process for process in below if not process.is_zombie or process.parent == os.getpid()]


def given_environment() -> dict[str, str]:
    """Return this process's environment without what Python has added to it.

    If no locale is set, as in cron, Python sets LC_CTYPE (PEP 538), and the command would inherit that.
    """
    env = dict(os.environ)
    # This file has the environment as it was when the process started.
    with suppress(OSError), open("/proc/self/environ", "rb") as given:
        if not any(variable.startswith(b"LC_CTYPE=") for variable in given.read().split(b"\0")):
            env.pop("LC_CTYPE", None)
    return env


def adopt_orphans() -> None:
    """Become the parent of descendants whose own parent has ended, on Linux.

    So their process ids are not given to others before this process has collected them.
    """
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def hear_of_children() -> None:
    """Stop ignoring SIGCHLD, if the parent has. Otherwise the kernel discards the command's exit code."""
    if signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def _watch(group: Group, orders: int, reports: int) -> None:
    woken, wake = os.pipe()
    os.set_blocking(woken, False)
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    events = select.poll()
    events.register(woken, select.POLLIN)
    events.register(orders, select.POLLIN)
    signal.signal(signal.SIGTERM, lambda *_: setattr(group, "witnessed_at", group.now()))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, IGNORED)
    reported = False
    while True:
        if suspended := group.reap():
            _report(reports, "suspended", suspended)
        if group.status is not None and not reported:
            reported = True
            _report(reports, "ended", group.status, group.stopped)
        if group.status is not None and group.is_gone():
            if group.cut_short:
                _report(reports, "cut-short")
            return
        sleep_s = group.stop_if_due()
        for ready, _ in events.poll(max(sleep_s, 0.0) * 1000):
            if ready == woken:
                os.read(woken, 4096)
            elif text := os.read(orders, 65536):
                for line in text.decode().splitlines():
                    _obey(group, *line.split())
            # The pipe is closed, so `jobguard run` has ended or was killed.
            else:
                events.unregister(orders)
                group.stop_in()


def _obey(group: Group, order: str, *values: str) -> None:
    match order:
        case "lease":
            stop_at, kill_at = map(float, values)
            group.extend(stop_at, kill_at)
        case "signal":
            group.pass_on(int(values[0]))
        case "timeout":
            group.time_out_in(float(values[0]))


def _report(reports: int, *words: object) -> None:
    # The pipe is broken if `jobguard run` was killed.
    with suppress(BrokenPipeError):
        os.write(reports, f"{' '.join(map(str, words))}\n".encode())


def _start(command: list[str], reports: int) -> int:
    """Start the command in a process group of its own, and return its process id."""
    watchdog = os.getpid()
    leader = os.fork()
    if leader == 0:
        try:
            os.setpgid(0, 0)
            # As a last resort, the kernel kills the command if both the watchdog and `jobguard run` are
            # killed.
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() == watchdog:
                _report(reports, "started", os.getpid())
                _execute(command)
        except OSError as error:
            _report(reports, "failed", error.errno)
        finally:
            os._exit(127)
    # Parent and child both make this call, and it fails here if the child was faster.
    with suppress(OSError):
        os.setpgid(leader, leader)
    # This also discards a waiting SIGTERM. The command may have missed it, so it must be passed on.
    for number in IGNORED:
        signal.signal(number, signal.SIG_IGN)
    return leader


def _execute(command: list[str]) -> None:
    # Python ignores these signals, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, IGNORED)
    try:
        os.execvpe(command[0], command, given_environment())
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
        # The file is a script without `#!`. Give it to /bin/sh, as shells and `env` do.
        os.execve("/bin/sh", ["sh", error.filename, *command[1:]], given_environment())


def main() -> None:
    orders, reports, clock = map(int, sys.argv[1:4])
    stop_at, kill_at = map(float, sys.argv[4:6])
    for pipe in (orders, reports):
        os.set_inheritable(pipe, False)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # With a handler, the signal wakes `poll`.
    signal.signal(signal.SIGCHLD, lambda *_: None)
    adopt_orphans()
    _watch(Group(_start(sys.argv[6:], reports), clock, stop_at, kill_at), orders, reports)


if __name__ == "__main__":
    main()
