"""Run something once across all hosts that start it, such as a nightly job in each host's crontab.

    @client.once("digest", cron="0 2 * * *")
    def digest(): ...

Each host calls `digest()` at about 02:00, and its clock says which planned run is meant. One host runs the
function. The others wait until the run has ended, and one of them takes over if that host dies.

A `Once` only describes the job, so it can be kept and shared. Each call and each `with` block makes a start
of its own (`hosts.start`).
"""

import inspect
import logging
import sys
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial, wraps
from threading import current_thread
from types import FrameType
from typing import Any, overload

from jobguard.errors import ConfigurationError, Skipped
from jobguard.etcd.client import EtcdClient
from jobguard.hosts.python_body import Body, work_digest
from jobguard.hosts.start import Ended, Start, Turn, is_skip
from jobguard.jobs import host_times
from jobguard.jobs.policy import NOTHING
from jobguard.locking.blocks import check_arguments, in_own_thread, refuse_generator
from jobguard.locking.late_settings import refuse_if_made_too_early
from jobguard.runs import host_runs
from jobguard.runs.keys import stamp
from jobguard.runs.records.clash import Clash
from jobguard.runs.records.encoding import first_readable
from jobguard.runs.records.run import Verdict
from jobguard.system.clock import local_zone, same_zone

__all__ = ["Ended", "Once", "Turn"]

log = logging.getLogger("jobguard.once")

_IF_SECOND_CHANCE = (
    "If it is meant as a second chance, give the job a period (every, or --every), or start it at another "
    "minute and more than an hour before the next run"
)


class Once:
    """A job that several hosts start, and that runs once for each planned time: see `Client.once`."""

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
        self.command_timeout: float | None = None
        """The seconds after which the caller stops its `command`. Until then, a run does not hang."""
        self.again = False
        """Whether the next `take` starts the run although it has ended, or the job is paused."""
        self.start_over = False
        """Whether a run that is started `again` ignores its last checkpoint."""
        self._zone_chosen = bool(zone)
        self._has_period = bool(every)
        self._zone = zone or local_zone()
        check_arguments("once", name, ttl)
        if isinstance(every, timedelta):
            every = host_times.period_text(every.total_seconds())
        for option, text in {"name": name, "cron": cron, "every": every, "zone": zone}.items():
            if not isinstance(text, str):
                raise ConfigurationError(f"once {name!r}: {option} must be a string, not {text!r}")
        if not isinstance(tries, int) or tries < 1:
            raise ConfigurationError(f"once {name!r}: tries must be 1 or more, not {tries!r}")
        try:
            self._times = host_times.host_times(cron_fields=cron, every=every, zone=self._zone)
        except ValueError as error:
            raise ConfigurationError(f"once {name!r}: {error}") from None
        self._queues = wait
        self._stands_by = stand_by
        self._tries = tries
        # Open blocks are kept by their thread or task. There can be several if a lease was lost.
        self._blocks: dict[object, Body] = {}
        # `take` keeps its start here for the next call.
        self._taken: _ClockStart | None = None

    def __repr__(self) -> str:
        return f"<Once {self.name!r}, {self._times.text}>"

    def due(self) -> datetime:
        """Return the planned run that a start at this moment belongs to, by this host's clock."""
        return host_times.planned_time(self._times, datetime.now(UTC))

    def take(self) -> Turn | Ended:
        """Wait until this process runs the job, or until there is nothing to do.

        The first call that returns decides which planned run this is, so the next run needs a new object.
        After a failed try, call it again.

        Raises Unavailable if the store does not answer at the start, and ConfigurationError if this host's
        clock or time zone is wrong.
        """
        start = self._taken or self._new_start("", "")
        outcome = start.take()
        self._taken = start
        return outcome

    def _new_start(self, function: str, work: str) -> _ClockStart:
        refuse_if_made_too_early(self.client, f"once {self.name!r}")
        at = datetime.now(UTC)
        planned = self.due()
        return _ClockStart(
            job=self,
            at=at,
            client=self.client,
            name=self.name,
            planned=planned,
            offset_s=max(int((at - planned).total_seconds()), 0) if self._has_period else 0,
            times=self._times.text,
            fingerprint=self._times.fingerprint,
            zone=self._zone,
            ttl=self.ttl,
            started_by="command" if self.command else "function",
            task=self.command or function,
            work="" if self.command else work,
            queues=self._queues,
            stands_by=self._stands_by,
            tries=self._tries,
            about=self.about,
            time_limit_s=self.command_timeout,
        )

    # --- as a decorator ---

    @overload
    def __call__[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]]
    ) -> Callable[P, Coroutine[Any, Any, R | None]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R]) -> Callable[P, R | None]: ...
    def __call__[**P](self, function: Callable[P, Any]) -> Callable[P, Any]:
        """Return a function that runs once across all hosts. It returns None where there is nothing to do.

        The function may be an `async def`.
        """
        refuse_generator(function)
        if inspect.iscoroutinefunction(function):

            @wraps(function)
            async def run_async(*args: P.args, **kwargs: P.kwargs) -> Any:
                start = self._start_of_call(partial(function, *args, **kwargs))
                while isinstance(turn := await _take_async(start), Turn):
                    async with Body(turn, retries=True):
                        return await function(*args, **kwargs)
                return None

            return run_async

        @wraps(function)
        def run(*args: P.args, **kwargs: P.kwargs) -> Any:
            start = self._start_of_call(partial(function, *args, **kwargs))
            while isinstance(turn := _take(start), Turn):
                with Body(turn, sys._getframe(), retries=True):
                    return _refuse_deferred(function, function(*args, **kwargs))
            return None

        return run

    def _start_of_call(self, call: partial[Any]) -> Start:
        module = getattr(call.func, "__module__", "")
        # A callable object has no name of its own.
        name = getattr(call.func, "__qualname__", type(call.func).__qualname__)
        return self._new_start(f"{module}.{name}", work_digest(module, _arguments(call)))

    # --- in a `with` block ---

    def __enter__(self) -> Turn:
        caller = sys._getframe(1)
        return self._open_block(_take(self._start_of_block(caller)), current_thread(), caller)

    def __exit__(self, kind: type[BaseException] | None, failure: BaseException | None, *_: object) -> None:
        self._pop_block(current_thread()).__exit__(kind, failure)

    async def __aenter__(self) -> Turn:
        # The import is late, so that programs without asyncio start faster.
        import asyncio

        outcome = await _take_async(self._start_of_block(sys._getframe(1)))
        return self._open_block(outcome, asyncio.current_task(), None)

    async def __aexit__(self, kind: object, failure: BaseException | None, *_: object) -> None:
        import asyncio

        await self._pop_block(asyncio.current_task()).__aexit__(kind, failure)

    def _start_of_block(self, caller: FrameType) -> Start:
        module = caller.f_globals.get("__name__", "")
        return self._new_start(f"{module}.{caller.f_code.co_qualname}", work_digest(module, []))

    def _open_block(self, outcome: Turn | Ended, owner: object, first: FrameType | None) -> Turn:
        if isinstance(outcome, Ended):
            raise Skipped(f"{self.name}: {outcome.why}")
        self._blocks[owner] = body = Body(outcome, first)
        return body.__enter__()

    def _pop_block(self, owner: object) -> Body:
        # A block may end in another thread, as FastAPI's dependencies do.
        return self._blocks.pop(owner, None) or self._blocks.popitem()[1]


@dataclass(kw_only=True, eq=False)
class _ClockStart(Start):
    """A start whose planned time comes from this host's clock. It warns if that time fits no run.

    - `job` describes the job.
    - `at` is when the start was made, by this host's clock.
    """

    job: Once
    at: datetime

    def take(self) -> Turn | Ended:
        self.again = self.job.again
        self.start_over = self.job.start_over
        outcome = super().take()
        self.job.again = False
        if isinstance(outcome, Turn) and not self.again and (misfit := self._misfit()):
            outcome.warning = f"{misfit}. It counts as the run of {stamp(self.planned)}"
        return outcome

    def _misfit(self) -> str:
        """Return a warning if this start came at none of the job's times, or else an empty text."""
        times = self.job._times
        # A job with a period may be started at any time within it.
        began = None if self.job._has_period else self.began
        is_shifted = began and host_times.is_shifted(times, self.planned, began, self.at)
        fits = host_times.fits(times, self.planned, self.at)
        if fits and not is_shifted:
            return ""
        misfit = (
            f"this start at {self.at:%H:%M:%S} UTC does not fit the times of {self.name!r}, "
            f"{self.times}: check them and their zone against what starts the job"
        )
        return f"{misfit}. {_IF_SECOND_CHANCE}" if fits else misfit

    def _run_to_join(self, situation: host_runs.Situation, me: host_runs.Candidate) -> datetime | None:
        job_zone = situation.job.record.zone if situation.job else self.zone
        if not same_zone(job_zone, self.zone) and not self.job._zone_chosen:
            raise ConfigurationError(
                f"{self.name!r} counts its times in {job_zone}, and this host is in {self.zone}: choose one "
                "zone for all hosts (zone, or --zone)"
            )
        if self.joined:
            return self.joined
        other = situation.read_otherwise(me)
        return other if other and self._has_our_work(other) else None

    def _has_our_work(self, run: datetime) -> bool:
        """Whether another host's run began at about the time of this start, so it does the same work."""
        began = self.read(run).began(run)
        step = host_times.step_before(self.job._times, self.planned)
        early = min(host_times.CLOCK_OFF_MAX + host_times.EARLY_MAX, step / 2)
        return began is not None and began >= self.planned - early

    def _ended(self, left: host_runs.Leave) -> Ended:
        """Choose the warning for a start that runs nothing. The first case that fits is the most serious."""
        ended = partial(Ended, left.why, left.done)
        verdict = left.done.verdict if left.done else None
        run = f"the run of {self.name!r} of {stamp(self.joined or self.planned)}"
        if misfit := self._misfit():
            return ended(f"{misfit}. Nothing ran, because it counts as {run}", undone=True)
        if clash := first_readable(self.client.prefix(self.keys.prefix("clashes")).kvs, Clash):
            return ended(
                f"nothing ran here, and {run} may be another environment's: the beat on {clash.beat} has "
                f"found that {clash.objection}",
                undone=True,
            )
        if verdict is not Verdict.RAN and not left.is_running:
            undone = verdict is not Verdict.SKIPPED and not self.stood_by
            # If a try fails while this process stands by, the host that made the try reports it.
            if verdict is not Verdict.FAILED or undone:
                return ended(f"nothing ran here, and {run} is not done: {left.why}", undone=undone)
        if self.joined:
            return ended(
                f"nothing ran here, because this start counts as {run}, which a host with another zone "
                f"started: {left.why}"
            )
        if self.other_work:
            return ended(
                f"this {'call' if self.work else 'command'} did not run: {self.name!r} has run "
                f"{self.other_work}. Unless a deploy has changed it, give each its own name"
            )
        store_time = self.at + timedelta(seconds=self.client.clock_offset() or 0.0)
        if self.began and min(self.at - self.planned, store_time - self.began) >= host_times.ANOTHER_START:
            return ended(f"nothing ran here, because this late start counts as {run}: {left.why}")
        return ended()


def _take(start: Start) -> Turn | Ended:
    outcome = start.take()
    if outcome.warning and not is_skip(outcome):
        log.warning("%s", outcome.warning)
    if isinstance(outcome, Ended):
        log.info("%s: nothing to do here: %s", start.name, outcome.why)
    return outcome


async def _take_async(start: Start) -> Turn | Ended:
    """If the caller is cancelled just when its turn has come, the run is left to another process."""
    take = partial(_take, start)
    return await in_own_thread(take, start.wait, undo=lambda it: it.lose() if isinstance(it, Turn) else None)


def _refuse_deferred[R](function: Callable[..., Any], result: R) -> R:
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
    # All lambdas have the same name, so add the names that this one uses.
    if getattr(call.func, "__name__", "") == "<lambda>":
        plain.append(inspect.unwrap(call.func).__code__.co_names)
    return plain
