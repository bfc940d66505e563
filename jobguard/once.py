"""Run something once across all hosts that start it, such as a nightly job in each host's crontab.

Each host calls the same code at about the same time. `runs/once.py` decides which of them runs it. The others
wait until the run has ended, and one of them takes over if its host dies.
"""

import functools
import hashlib
import inspect
import logging
import os
import secrets
import socket
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from contextvars import copy_context
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from types import FrameType
from typing import Any, ParamSpec, TypeVar, overload

import msgspec

from jobguard.blocks import Wait, check_arguments, refuse_generator
from jobguard.celery.current import RUN, HandedOver, Run, within
from jobguard.errors import (
    Compacted,
    ConfigurationError,
    JobguardError,
    LeaseExpired,
    LeaseNotFound,
    LockLost,
    OutcomeUnknown,
    Skipped,
    Unavailable,
)
from jobguard.etcd.client import EtcdClient
from jobguard.etcd.txn import compare_created
from jobguard.etcd.wire import Compare
from jobguard.history.after_run import trim_after_run
from jobguard.host.local_zone import local_zone, same_zone
from jobguard.jobs.about import NOTHING
from jobguard.jobs.host_times import (
    ANOTHER_START,
    CLOCK_OFF_MAX,
    EARLY_MAX,
    HostTimes,
    fits,
    host_times,
    period_text,
    planned_time,
    step_before,
)
from jobguard.progress import StoredProgress
from jobguard.runs import once
from jobguard.runs.keys import Keys, Occurrence, stamp
from jobguard.runs.masking import error_text, kept_text, masked
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import HOSTS
from jobguard.runs.transaction_parts import Transaction
from jobguard.session import Session, State, borrow, give_back
from jobguard.stack_requests import stack_on_request
from jobguard.watch import Watch

__all__ = ["Ended", "Once", "Turn"]

log = logging.getLogger("jobguard.once")

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")

_WATCH_MAX_S = 30.0  # then the store is read again, as in lock_queue
_PAUSE_S = 0.5  # after the store has not answered
_FINISH_S = (
    300.0  # how long the end of a run is written again: nobody can take over without the store, either
)


@dataclass(frozen=True, slots=True)
class Ended:
    """There is nothing to do: the run has ended, or another process has it. `why` says it in a sentence.

    `warning` is set if no other process is known to do the work. `undone` means that this call must not be
    reported as a success.
    """

    why: str
    done: Done | None = None
    warning: str = ""
    undone: bool = False


@dataclass(slots=True)
class _Start:
    """One start of the job in this process, and what it has learnt over all its tries."""

    planned: datetime
    at: datetime  # by this host's clock
    store_time: datetime  # the same moment by the store's
    joined: datetime | None = None  # the run that another host has made of this start, if not `planned`
    stood_by: bool = False  # while another process had the run
    began: datetime | None = None  # the first try that it has seen
    other_work: str = ""
    former: str = ""  # the nonce of its try before
    survived: bool = False  # the loss of its try before, and the store does not know it yet


class _OwnRun(Run):
    """A run of a `Once`, as opposed to that of a Celery task."""


class Turn:
    """This process's turn to run the job. Call `finish` when the work is done or has failed."""

    def __init__(
        self,
        owner: "Once",
        me: once.Candidate,
        session: Session,
        token: int,
        warning: str = "",
        found: once.Situation | None = None,
    ) -> None:
        self._owner = owner
        self._me = me
        self.session = session
        self.fencing_token = token
        """A number larger than that of every earlier run of this job, for jobguard.fencing."""
        self.cluster_id = owner.client.cluster_id()
        self.planned = me.nominal
        """When the run was due, in UTC: the same on all hosts."""
        self.warning = warning
        """What is odd about this start, if anything."""
        keys, last = Keys(owner.client.namespace), found and found.checkpoint
        self.progress = StoredProgress(
            client=owner.client,
            keys=keys,
            run=Occurrence(me.job.job, me.nominal),
            claim=once.holder_key(keys, me.job.job),
            token=token,
            check=self.check,
            lost=found.job.record.runs[0].lost if found and found.job else 0,
            found=last.record if last else None,
            revision=last.mod_revision if last else 0,
        )

    @property
    def guard(self) -> Compare:
        """A compare for your own transactions in the store, true while this process has the run."""
        return compare_created(
            once.holder_key(Keys(self._owner.client.namespace), self._me.job.job), self.fencing_token
        )

    def is_valid(self) -> bool:
        """Whether this process has the run, by this host's clock. Does not ask the store."""
        return self.session.state is not State.LOST

    def check(self) -> None:
        """Raise LockLost if the run may be lost to another host. Does not ask the store."""
        if not self.is_valid():
            raise LockLost(f"the run of {self._me.job.job!r} is lost: its lease ended")

    @contextmanager
    def as_current(self) -> Iterator[None]:
        """Make this run the one that `jobguard.current()` returns, except in a scheduled Celery task.

        Such a task may fence with its own run before and after, and a larger token would lock it out.
        """
        run = _OwnRun(
            job=self._me.job.job,
            nominal_time=self.planned,
            attempt=self._me.holder.n,
            fencing_token=self.fencing_token,
            cluster_id=self.cluster_id,
            check_held=self.check,
            progress=self.progress,
        )
        outer = RUN.get(run)
        with within(RUN, run if isinstance(outer, _OwnRun) else outer):
            yield

    def _stack_readable(self, first: FrameType) -> AbstractContextManager[None]:
        return stack_on_request(self._owner.client, self._me.holder.nonce, first)

    def lose(self) -> None:
        """Leave the run to another try, after its work was stopped because the lease was lost.

        The next `take` records that this host survived, so the run is not suspected of killing its hosts.
        """
        if self._owner._start:
            self._owner._start.survived = True
        self.session.close()

    def finish(self, *, error: str = "", output: str = "", stays: bool = False, final: bool = False) -> bool:
        """Record the run's outcome. Returns whether it is left to another try, because it failed.

        `stays` says that this process would `take` it again, and `final` that no host may. Raises LockLost if
        another host has taken over.

        In a forked child this does nothing, because the run is its parent's.
        """
        if self._me.holder.pid != os.getpid():
            return False
        if error and not final and self.progress.is_interrupted:
            self.lose()  # probably `checkpoint` has raised LockLost, and the rest of the work is still to do
            return True
        try:
            again = self._owner._finish(self._me, error, output, stays=stays, final=final)
        except BaseException:
            self.session.discard()
            raise
        give_back(self.session)
        return again


class Once:
    """A job that several hosts start, and that runs once for each planned time: see `Client.once`."""

    _started_by: once.StartedBy = "function"  # unless it has a `command`

    def __init__(
        self,
        client: EtcdClient,
        name: str,
        *,
        cron: str = "",
        every: str | timedelta = "",
        zone: str = "",
        wait: bool = False,
        stand_by: bool = True,
        tries: int = 1,
        ttl: float = 15.0,
    ) -> None:
        self.client = client
        self.name = name
        self.ttl = ttl
        self.command = ""
        """What runs, for people who read the list of jobs."""
        self.about = NOTHING
        """Its description, owner, runbook and `alert_after`, for its page and its alarms."""
        self.again = False
        """Whether the next `take` starts the run although it has ended, or the job is paused."""
        self.start_over = False
        """Whether a run that is started `again` ignores its last checkpoint."""
        self._zone_chosen = bool(zone)
        self._zone = zone or local_zone()
        check_arguments("once", name, ttl)
        if isinstance(every, timedelta):
            every = period_text(every.total_seconds())
        for option, text in {"name": name, "cron": cron, "every": every, "zone": zone}.items():
            if not isinstance(text, str):
                raise ConfigurationError(f"once {name!r}: {option} must be a string, not {text!r}")
        if not isinstance(tries, int) or tries < 1:
            raise ConfigurationError(f"once {name!r}: tries must be 1 or more, not {tries!r}")
        self._times = self._read_times(cron, every)
        self._queues, self._stands_by, self._tries = wait, stand_by, tries
        self._keys = Keys(client.namespace)
        self._start: _Start | None = None
        self._caller = ""  # the function that runs, if `command` does not name the work
        self._work = ""  # as in OnceRun
        self._turn: Turn | None = None
        self._block = ExitStack()  # makes `_turn` the current run

    def _read_times(self, cron: str, every: str) -> HostTimes:
        try:
            return host_times(cron_fields=cron, every=every, zone=self._zone)
        except ValueError as error:
            raise ConfigurationError(f"once {self.name!r}: {error}") from None

    def __repr__(self) -> str:
        return f"<Once {self.name!r}, {self._times.text}>"

    # --- as a decorator and in a `with` block ---

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]]
    ) -> Callable[P, Coroutine[Any, Any, R | None]]: ...
    @overload
    def __call__(self, function: Callable[P, R]) -> Callable[P, R | None]: ...
    def __call__(self, function: Callable[P, Any]) -> Callable[P, Any]:
        """Return a function that runs once across all hosts. It returns None where there is nothing to do.

        The function may be an `async def`.
        """
        refuse_generator(function)
        if inspect.iscoroutinefunction(function):

            @functools.wraps(function)
            async def run_async(*args: P.args, **kwargs: P.kwargs) -> Any:
                return await self._run_async(partial(function, *args, **kwargs))

            return run_async

        @functools.wraps(function)
        def run(*args: P.args, **kwargs: P.kwargs) -> Any:
            call = partial(function, *args, **kwargs)
            return self._run(call, lambda: _refuse_deferred(function, call()), Wait())

        return run

    def _run(self, call: partial[Any], function: Callable[[], R], wait: Wait) -> R | None:
        """Run `function`, which makes the user's `call`, if it is this process's turn."""
        mine = self._anew()
        name = getattr(call.func, "__qualname__", type(call.func).__qualname__)  # any callable will do
        mine._name_work(getattr(call.func, "__module__", ""), name, _arguments(call))
        while isinstance(turn := mine._take_and_warn(wait), Turn):
            try:
                # The stack of a coroutine is not that of this thread, which only waits for it.
                awaited = inspect.iscoroutinefunction(call.func)
                with turn.as_current(), nullcontext() if awaited else turn._stack_readable(sys._getframe()):
                    result = function()
            except HandedOver:  # the Celery task around this call continues on another worker
                turn.lose()
                raise
            except BaseException as error:
                retried = isinstance(error, Exception) and not wait.cancelled
                final = isinstance(error, KeyboardInterrupt)
                if not turn.finish(error=error_text(error), stays=retried, final=final) or not retried:
                    raise
                log.exception("%s failed; trying again", self.name)
            else:
                turn.finish()
                return result
        log.info("%s: nothing to do here: %s", self.name, turn.why)
        return None

    async def _run_async(self, function: partial[Coroutine[Any, Any, R]]) -> R | None:
        """Do in a thread what `_run` does, and the function's own work in the caller's loop."""
        import asyncio  # here, because programs without it start faster

        from jobguard.host.await_thread import in_own_thread

        loop, context, wait = asyncio.get_running_loop(), copy_context(), Wait()
        result: list[R | None] = []

        def work() -> R:
            task = asyncio.run_coroutine_threadsafe(function(), loop)  # with a copy of this context
            wait.stop_with(task.cancel)
            return task.result()

        await in_own_thread(lambda: result.append(context.run(self._run, function, work, wait)), wait.cancel)
        return result[0]

    def __enter__(self) -> Turn:
        self._name_block(sys._getframe(1))
        turn = self._enter(Wait())
        self._block.enter_context(turn.as_current())
        self._block.enter_context(turn._stack_readable(sys._getframe(1)))
        return turn

    def _enter(self, wait: Wait) -> Turn:
        turn = self._take_and_warn(wait)
        if isinstance(turn, Ended):
            self._start = None
            raise Skipped(f"{self.name}: {turn.why}")
        self._turn = turn
        return turn

    def __exit__(self, kind: type[BaseException] | None, failure: BaseException | None, *_: object) -> None:
        self._block.close()
        self._exit(failure)

    def _exit(self, failure: BaseException | None) -> None:
        turn, self._turn, self._start = self._turn, None, None
        assert turn
        if isinstance(failure, HandedOver):
            turn.lose()
            return
        try:
            turn.finish(
                error=error_text(failure) if failure else "", final=isinstance(failure, KeyboardInterrupt)
            )
        except JobguardError as error:
            if failure is None:
                raise
            log.warning("%s: its outcome was not recorded: %s", self.name, error)

    async def __aenter__(self) -> Turn:
        from jobguard.host.await_thread import in_own_thread

        self._name_block(sys._getframe(1))
        wait = Wait()
        try:
            await in_own_thread(lambda: self._enter(wait), wait.cancel)
        except BaseException as error:
            if self._turn is not None:  # it was cancelled when the turn had just come
                await in_own_thread(partial(self._exit, error))
            raise
        assert self._turn
        self._block.enter_context(self._turn.as_current())
        return self._turn

    async def __aexit__(
        self, kind: type[BaseException] | None, failure: BaseException | None, *_: object
    ) -> None:
        from jobguard.host.await_thread import in_own_thread

        self._block.close()
        await in_own_thread(partial(self._exit, failure))

    def _anew(self) -> "Once":
        other = object.__new__(type(self))
        other.__dict__.update(self.__dict__, _start=None, _turn=None)
        return other

    def _name_block(self, frame: FrameType) -> None:
        self._name_work(frame.f_globals.get("__name__", ""), frame.f_code.co_qualname, [])

    def _name_work(self, module: str, function: str, details: list[object]) -> None:
        """Note what this start runs, so that other work under the same name is noticed."""
        if not self.command:
            script = getattr(sys.modules.get(module), "__file__", "") if module == "__main__" else ""
            self._caller = f"{module}.{function}"
            # Short, so that it is of little use for guessing an argument.
            self._work = hashlib.sha256(ascii([os.path.basename(script), details]).encode()).hexdigest()[:6]

    def _take_and_warn(self, wait: Wait) -> Turn | Ended:
        found = self._take(wait)
        if found.warning:
            log.warning("%s", found.warning)
        return found

    # --- step by step ---

    def due(self) -> datetime:
        """Return the planned run that a start at this moment belongs to, by this host's clock."""
        return planned_time(self._times, datetime.now(UTC))

    def take(self) -> Turn | Ended:
        """Wait until this process runs the job, or until there is nothing to do.

        The first call decides which planned run this is. After a failed try, call it again.

        Raises Unavailable if the store does not answer at the start, and ConfigurationError if this host's
        clock or time zone is wrong.
        """
        return self._take(Wait())

    def _take(self, wait: Wait) -> Turn | Ended:
        self.client.ping()
        offset = self.client.clock_offset() or 0.0
        if abs(offset) > CLOCK_OFF_MAX.total_seconds():
            way = "behind" if offset > 0 else "ahead of"
            raise ConfigurationError(
                f"this host's clock is {abs(offset):.0f} s {way} the store's, so it cannot say which run is "
                "due: synchronise it (NTP)"
            )
        if self._start is None:
            self._start = _Start(self.due(), datetime.now(UTC), self.client.store_time())
        start = self._start
        seen = False
        while True:
            session = borrow(self.client, self.ttl)
            me = self._candidate(start, session.lease_id, seen)
            try:
                found = self._wait_for_turn(start, me, session, wait)
            except (LeaseExpired, LeaseNotFound) as error:  # this host was asleep, or cut off from the store
                log.warning("%s: %s; waiting again", self.name, error)
                session.discard()
                seen, start.survived = True, False
                continue
            except BaseException:
                session.discard()
                raise
            if isinstance(found, Ended):
                session.discard()
            self.again = start.survived = False
            return found

    def _candidate(self, start: _Start, lease: int, seen: bool) -> once.Candidate:
        host, nonce, now = socket.gethostname(), secrets.token_hex(8), self.client.store_time()
        planned = start.joined or start.planned
        return once.Candidate(
            once.OnceJob(
                job=self.name,
                text=self._times.text,
                fingerprint=self._times.fingerprint,
                zone=self._zone,
                latest=planned,
                by=host,
                task=masked(self.command or self._caller),
                source=HOSTS,
                about=self.about,
                started_by="command" if self.command else self._started_by,
                since=planned,
                policy={"overlap": "queue-one" if self._queues else "skip"},
            ),
            once.OnceHolder(nominal=planned, host=host, pid=os.getpid(), nonce=nonce, since=now),
            lease,
            queues=self._queues,
            stands_by=self._stands_by,
            tries=self._tries,
            seen=seen,
            former=start.former,
            survived=start.survived,
            work=self._work,
            again=self.again,
            start_over=self.start_over,
        )

    def _wait_for_turn(self, start: _Start, me: once.Candidate, session: Session, wait: Wait) -> Turn | Ended:
        answered = False
        while not wait.cancelled:
            session.check()
            try:
                now = self._do(once.read(self._keys, self.name, me.nominal))
                answered = True
                self._check_zone(now)
                if not start.joined and (other := self._run_to_join(start, now, me)):
                    start.joined = other
                    me = self._candidate(start, me.lease, me.seen)
                    continue
                holder = msgspec.structs.replace(me.holder, since=self.client.store_time())
                me = replace(me, seen=me.seen or now.has_open(me.nominal), holder=holder)
                step = once.next_step(self._keys, now, me)
                if isinstance(step, once.Run):
                    start.former = me.nonce
                    me = replace(me, token=step.token, holder=now.holder_of(me.nominal) or holder)
                    return Turn(self, me, session, step.token, self._oddity(start), now)
                start.stood_by |= now.holder_of(me.nominal) is not None
                start.began = start.began or now.began(me.nominal)
                start.other_work = now.other_work(me)
                match step:
                    case once.Leave():
                        return self._ended(start, step)
                    case once.Refuse(why):
                        raise ConfigurationError(why)
                    case once.Write(transaction):
                        self._do(transaction)  # whether it succeeded shows when the store is read again
                    case once.Wait():
                        self._wait_for_change(now.revision, session, wait)
            except (Unavailable, OutcomeUnknown) as error:
                if not answered:
                    raise
                log.info("%s: waiting for the store: %s", self.name, error)
                time.sleep(_PAUSE_S)
        return Ended("the wait was cancelled")

    def _run_to_join(self, start: _Start, now: once.Situation, me: once.Candidate) -> datetime | None:
        """Return the run that another process has made of this start under another planned time, if any."""
        return next((run for run in now.read_otherwise(me) if self._is_of(start, run)), None)

    def _is_of(self, start: _Start, run: datetime) -> bool:
        """Whether the run with this planned time began when this start was due, and so has its work."""
        began = self._do(once.read(self._keys, self.name, run)).began(run)
        early = min(CLOCK_OFF_MAX + EARLY_MAX, step_before(self._times, start.planned) / 2)
        return began is not None and began >= start.planned - early

    def _oddity(self, start: _Start) -> str:
        """Say what is odd about a start that gets the run, if anything."""
        if self.again or fits(self._times, start.planned, start.at):
            return ""
        return f"{self._misfit(start)}. It counts as the run of {stamp(start.planned)}"

    def _misfit(self, start: _Start) -> str:
        return (
            f"this start at {start.at:%H:%M:%S} UTC does not fit the times of {self.name!r}, "
            f"{self._times.text}: check them and their zone against what starts the job"
        )

    def _ended(self, start: _Start, left: once.Leave) -> Ended:
        """Judge a start that runs nothing: has another start done its work, or is it doing that?"""
        ended = partial(Ended, left.why, left.done)
        verdict = left.done.verdict if left.done else None
        run = f"the run of {self.name!r} of {stamp(start.joined or start.planned)}"
        if not fits(self._times, start.planned, start.at):
            return ended(f"{self._misfit(start)}. Nothing ran, because it counts as {run}", undone=True)
        if verdict is not Verdict.RAN and not left.is_running:
            undone = verdict is not Verdict.SKIPPED and not start.stood_by
            # If a try fails while this process stands by, the host that made the try reports it.
            if verdict is not Verdict.FAILED or undone:
                return ended(f"nothing ran here, and {run} is not done: {left.why}", undone=undone)
        if start.joined:
            return ended(
                f"nothing ran here, because this start counts as {run}, which a host with another zone or an "
                f"older jobguard started: {left.why}"
            )
        if start.other_work:
            return ended(
                f"this {'call' if self._caller else 'command'} did not run: {self.name!r} has run "
                f"{start.other_work}. Unless a deploy has changed it, give each its own name"
            )
        if start.began and min(start.at - start.planned, start.store_time - start.began) >= ANOTHER_START:
            return ended(f"nothing ran here, because this late start counts as {run}: {left.why}")
        return ended()

    def _check_zone(self, now: once.Situation) -> None:
        known = now.job.record.zone if now.job else self._zone
        if not same_zone(known, self._zone) and not self._zone_chosen:
            raise ConfigurationError(
                f"{self.name!r} counts its times in {known}, and this host is in {self._zone}: choose one "
                "zone for all hosts (zone, or --zone)"
            )

    def _wait_for_change(self, revision: int, session: Session, wait: Wait) -> None:
        """Wait until something has changed about the job since `revision`. The caller reads it again."""
        until = time.monotonic() + _WATCH_MAX_S
        prefix = self._keys.prefix("once-hosts", self.name)
        with suppress(Compacted), Watch(self.client, prefix, start_revision=revision + 1) as watch:
            wait.stop_with(watch.close)
            while time.monotonic() < until and not wait.cancelled and watch.poll(session.ttl / 3) is None:
                session.check()

    def _finish(self, me: once.Candidate, error: str, output: str, *, stays: bool, final: bool) -> bool:
        until, sent = time.monotonic() + _FINISH_S, False
        while True:
            try:
                now = self._do(once.read(self._keys, self.name, me.nominal))
                how = {"error": kept_text(error), "output": masked(output)}
                ending = once.end(
                    self._keys, now, me, self.client.store_time(), stays=stays, final=final, **how
                )
                if ending is None and not (sent and error):  # else an earlier sending has left it to others
                    raise LockLost(
                        f"the run of {self.name!r} was lost before it finished; another host may have run it"
                    )
                if ending is None or ending.transaction is None or self._do(ending.transaction):
                    break
                sent = True
            except (Unavailable, OutcomeUnknown) as failure:
                if time.monotonic() > until:
                    raise
                sent = True
                log.info("%s: its outcome is not recorded yet: %s", self.name, failure)
                time.sleep(_PAUSE_S)
        trim_after_run(self.client, self.name)
        return ending is None or ending.again

    def _do(self, step: Transaction[T]) -> T:
        return step.send(self.client)


def _refuse_deferred(function: Callable[..., Any], result: R) -> R:
    """Return a call's result. Raises TypeError if another decorator hides an `async def` or a `yield`."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(
            f"calling {result.__qualname__} only created a coroutine, so its body has not run: put "
            "client.once directly above the `async def`"
        )
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        refuse_generator(inspect.unwrap(function))
    return result


def _arguments(call: partial[Any]) -> list[object]:
    """Return what tells two calls of a function apart, and is the same on all hosts.

    That leaves out objects and floats, which may be a connection or the present time.
    """
    given = [*enumerate(call.args), *sorted(call.keywords.items())]
    plain: list[object] = [(name, value) for name, value in given if isinstance(value, str | int)]
    if getattr(call.func, "__name__", "") == "<lambda>":  # all of them have this name
        plain.append(inspect.unwrap(call.func).__code__.co_names)
    return plain
