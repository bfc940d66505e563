"""`jobguard run --once`: run a command once for each planned time, on one of the hosts that start it."""

import math
import os
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from threading import Timer

from jobguard.cli import checkpoint
from jobguard.cli.foreground_command import (
    CUT_SHORT,
    OUR_FAILURE,
    Foreground,
    Interrupted,
    environment,
    say,
    why,
)
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.host.leased_command import CommandEnded
from jobguard.once import Ended, Once, Turn
from jobguard.runs.records.run import Verdict

_OUTPUT_KEPT = 4096
_PATIENCE_S = 300.0
"""How long a host that has lost its run looks for the store, to take the run over again."""

_BY_KEYBOARD = frozenset((signal.SIGINT, signal.SIGQUIT))
_PAUSE_S = 0.5
_SILENT_S = 5.0


def run_once(
    foreground: Foreground,
    command: Sequence[str],
    job: Once,
    store: Mapping[str, str | None],
    *,
    unguarded: bool,
) -> CommandEnded:
    """Run the command if it is this host's turn. Returns exit code 0 if another start has the work.

    `store` has the options that say where the store is. `unguarded` says to run the command if the store does
    not answer, although other hosts may do the same.
    """
    try:
        found = job.take()
    except (Unavailable, OutcomeUnknown) as error:
        if not unguarded:
            raise
        say(f"running the command because of --if-unavailable, possibly on other hosts too: {why(error)}")
        ended = foreground.run(command, _environment(job, None, store), until=lambda: math.inf, ttl=job.ttl)
        return _cut_short(ended) if ended.cut_short else ended
    failed = None
    while isinstance(found, Turn):
        if found.warning and not failed:
            say(found.warning)
        ended = _run(foreground, command, _environment(job, found, store), found)
        if ended.stopped:
            lost = found.session.why_lost
            say(f"the command was stopped: {f'its lease is lost: {lost}' if lost else ended.stopped}")
            found.lose()
            failed = replace(ended, exit_code=OUR_FAILURE, signal=0)
        elif _is_interrupted(foreground, ended):
            found.session.close()  # without a verdict, as if this host had died
            say("the command was interrupted by SIGTERM; a standby host, or the next start, takes over")
            return ended
        else:
            failed, again = _finish(foreground, command, found, ended)
            if not again:
                return failed
        if foreground.told_to_end:
            return failed
        found = _take_again(job)
        if ended.stopped and isinstance(found, Turn):
            say("the command is started again")
    if failed and not (found.done and found.done.verdict is Verdict.RAN):
        if found.done and found.done.verdict is Verdict.RELEASED:
            say(f"{job.name!r} was {found.done.reason}")
        return failed
    if found.warning:
        say(found.warning)
    elif sys.stderr.isatty():  # cron would send it as a mail from each host
        say(f"nothing to do: {found.why}")
    return CommandEnded(OUR_FAILURE if found.undone else 0)


def _is_interrupted(foreground: Foreground, ended: CommandEnded) -> bool:
    """Whether the command failed because its host or pod is shutting down."""
    told = foreground.told_to_end
    return signal.SIGTERM in told and not told & _BY_KEYBOARD and ended.exit_code != 0 and not ended.timed_out


def _finish(
    foreground: Foreground, command: Sequence[str], turn: Turn, ended: CommandEnded
) -> tuple[CommandEnded, bool]:
    """Write how a try has ended. Returns how this process would end, and whether another try follows."""
    # A command that has the terminal gets Ctrl-C alone.
    cancelled = bool(foreground.told_to_end & _BY_KEYBOARD) or ended.exit_code == 128 + signal.SIGINT
    final = cancelled or ended.timed_out or ended.cut_short
    failure = _failure(command, ended)
    if ended.cut_short and not (cancelled and failure):
        failure, ended = "; ".join(filter(None, (failure, CUT_SHORT))), _cut_short(ended)
    with _patience():
        stays = not foreground.told_to_end
        return ended, turn.finish(error=failure, output=_text(ended.output), stays=stays, final=final)


def _cut_short(ended: CommandEnded) -> CommandEnded:
    say(CUT_SHORT)
    return replace(ended, exit_code=OUR_FAILURE, signal=0)


def _run(foreground: Foreground, command: Sequence[str], env: dict[str, str], turn: Turn) -> CommandEnded:
    session = turn.session
    return foreground.run(command, env, until=lambda: session.deadline, ttl=session.ttl, tail=_OUTPUT_KEPT)


def _environment(job: Once, turn: Turn | None, store: Mapping[str, str | None]) -> dict[str, str]:
    planned = turn.planned if turn else job.due()
    named = {"JOBGUARD_ONCE": job.name, "JOBGUARD_PLANNED": f"{planned:%Y-%m-%dT%H:%M:%SZ}"}
    return environment(turn, **named, **checkpoint.variables(turn, store))


def _failure(command: Sequence[str], ended: CommandEnded) -> str:
    """Say why the run has failed; empty if it has not."""
    if ended.error:
        return f"{readable(command[0])}: {ended.error}"
    if ended.signal:
        return f"the command was ended by {signal.Signals(ended.signal).name}"
    return f"the command ended with exit code {ended.exit_code}" if ended.exit_code else ""


@contextmanager
def _patience() -> Iterator[None]:
    """Say what this process waits for, if the store is unreachable when the command has ended."""
    notice = Timer(_SILENT_S, say, ["the command has ended; waiting for the store to record that"])
    notice.daemon = True
    notice.start()
    try:
        yield
    except Interrupted:
        say("the command has ended, but this could not be recorded in time, so it may be started again")
        raise
    except Unavailable as error:
        raise OutcomeUnknown(
            f"the command has ended, but this could not be recorded, so it may be started again: {error}"
        ) from error
    finally:
        notice.cancel()


def readable(argument: str) -> str:
    """Replace bytes that are no UTF-8, such as those of an old crontab, because the store keeps only text."""
    return _text(os.fsencode(argument))


def _text(output: bytes) -> str:
    return output.decode(errors="replace")


def _take_again(job: Once) -> Turn | Ended:
    deadline = time.monotonic() + _PATIENCE_S
    while True:
        try:
            return job.take()
        except (Unavailable, OutcomeUnknown):
            if time.monotonic() > deadline:
                raise
            time.sleep(_PAUSE_S)
