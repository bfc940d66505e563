"""`jobguard run --once`: run a command once for each planned time, on one of the hosts that start it."""

import math
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from threading import Timer

from jobguard.cli.foreground_command import OUR_FAILURE, Foreground, Interrupted, environment, say, why
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.host.leased_command import CommandEnded
from jobguard.once import Ended, Once, Turn
from jobguard.runs.masking import masked
from jobguard.runs.records.run import Verdict

_OUTPUT_KEPT = 4096
_PATIENCE_S = 300.0
"""How long a host that has lost its run looks for the store, to take the run over again."""

_PAUSE_S = 0.5
_SILENT_S = 5.0


def run_once(foreground: Foreground, command: Sequence[str], job: Once, *, unguarded: bool) -> CommandEnded:
    """Run the command if it is this host's turn. Returns exit code 0 if there was nothing to do.

    `unguarded` says to run it if the store does not answer, although other hosts may do the same.
    """
    try:
        found = job.take()
    except (Unavailable, OutcomeUnknown) as error:
        if not unguarded:
            raise
        say(f"the command runs, perhaps on other hosts, too, as --if-unavailable says: {why(error)}")
        return foreground.run(command, _environment(job, None), until=lambda: math.inf, ttl=job.ttl)
    failed = None
    while isinstance(found, Turn):
        ended = _run(foreground, command, job, found)
        if ended.stopped:
            lost = found.session.why_lost
            say(f"the command was stopped: {f'its lease is lost: {lost}' if lost else ended.stopped}")
            found.lose()
            failed = replace(ended, exit_code=OUR_FAILURE, signal=0)
        else:
            failure = _failure(command, ended)
            # A process that was told to end does not try again.
            with _patience():
                again = found.finish(
                    error=failure, output=_text(ended.output), stays=not foreground.told_to_end
                )
            if not again:
                return ended
            failed = ended
        if foreground.told_to_end:
            return ended
        found = _take_again(job)
        if ended.stopped and isinstance(found, Turn):
            say("the command is started again")
    if failed and found.done and found.done.verdict is not Verdict.RAN:
        if found.done.verdict is Verdict.RELEASED:
            say(f"{job.name!r} was {found.done.reason}")
        return failed
    done = found.done
    if done and done.host == socket.gethostname() and done.task != masked(job.command):
        say(
            f"this command did not run: {job.name!r} has run another one on this host, {done.task!r}. "
            "Give each line its own name"
        )
    elif sys.stderr.isatty():  # cron would send it as a mail from each host
        say(f"nothing to do: {found.why}")
    return CommandEnded(0)


def _run(foreground: Foreground, command: Sequence[str], job: Once, turn: Turn) -> CommandEnded:
    session = turn.session
    env = _environment(job, turn)
    return foreground.run(command, env, until=lambda: session.deadline, ttl=session.ttl, tail=_OUTPUT_KEPT)


def _environment(job: Once, turn: Turn | None) -> dict[str, str]:
    planned = turn.planned if turn else job.due()
    return environment(turn, JOBGUARD_ONCE=job.name, JOBGUARD_PLANNED=f"{planned:%Y-%m-%dT%H:%M:%SZ}")


def _failure(command: Sequence[str], ended: CommandEnded) -> str:
    """Say why the run has failed; empty if it has not."""
    if ended.error:
        return f"{readable(command[0])}: {ended.error}"
    if ended.signal:
        return f"the command was ended by {signal.Signals(ended.signal).name}"
    return f"the command ended with exit code {ended.exit_code}" if ended.exit_code else ""


@contextmanager
def _patience() -> Iterator[None]:
    """Say what this process waits for, if the store is away when the command has ended."""
    notice = Timer(_SILENT_S, say, ["the command has ended; waiting for the store to write that down"])
    notice.daemon = True
    notice.start()
    try:
        yield
    except Interrupted:
        say("the command has ended, but this could not be written in time, so it may be started again")
        raise
    except Unavailable as error:
        raise OutcomeUnknown(
            f"the command has ended, but this could not be written, so it may be started again: {error}"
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
