"""`jobguard run --once`: run a command once for each planned time, on one of the hosts that start it.

Say that the backup fails on web1 with `--tries 2`, while web2 stands by. web1 records the failure, and asks
for another turn, but web2 gets it. If web2 succeeds, both exit with 0. Otherwise each exits with the code of
its own try. A host that made no try exits with 0, unless it came too late for a run that is undone.
"""

import math
import signal
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from jobguard.cli import checkpoint
from jobguard.cli.foreground_command import (
    CUT_SHORT,
    OUR_FAILURE,
    EndedBySignal,
    Foreground,
    environment,
    failure_text,
    say,
    why,
)
from jobguard.errors import OutcomeUnknown, Unavailable
from jobguard.hosts.leased_command import CommandEnded
from jobguard.hosts.start import Ended, is_skip
from jobguard.inputs.masking import masked_output
from jobguard.once import Once, Turn
from jobguard.runs.records.run import Ground, Verdict
from jobguard.system.clock import utc_seconds

_OUTPUT_KEPT = 4096
# The kept bytes may begin within a secret, whose name came earlier. So this many are masked before the cut.
_OUTPUT_MASKED = 2**18
_BY_KEYBOARD = frozenset((signal.SIGINT, signal.SIGQUIT))
_SILENT_S = 5.0


def run_once(
    foreground: Foreground,
    command: Sequence[str],
    job: Once,
    store: Mapping[str, str | None],
    *,
    without_store: bool,
) -> CommandEnded:
    """Run the command if it is this host's turn. Returns exit code 0 if another start has the work.

    `store` has the options that say where the store is. `without_store` says to run the command if the store
    does not answer, although other hosts may do the same.
    """
    try:
        outcome = job.take()
    except (Unavailable, OutcomeUnknown) as error:
        if not without_store:
            raise
        say(f"running the command because of --if-unavailable, possibly on other hosts too: {why(error)}")
        return foreground.run(command, _environment(job, None, store), until=lambda: math.inf, ttl=job.ttl)
    failed = None
    while isinstance(outcome, Turn):
        if outcome.warning and not failed:
            say(outcome.warning)
        ended = _run_on_lease(foreground, command, _environment(job, outcome, store), outcome)
        failed, is_left_open = _end_try(foreground, command, outcome, ended)
        if not is_left_open or foreground.ending_signals:
            return failed
        outcome = job.take()
        if ended.stopped and isinstance(outcome, Turn):
            say("the command is started again")
    return _end_without_turn(job, outcome, failed)


def _end_try(
    foreground: Foreground, command: Sequence[str], turn: Turn, ended: CommandEnded
) -> tuple[CommandEnded, bool]:
    """Give up the turn. Returns how this process would end, and whether it may make another try."""
    if ended.stopped:
        lost = turn.session.why_lost
        say(f"the command was stopped: {f'its lease is lost: {lost}' if lost else ended.stopped}")
        turn.lose()
        return replace(ended, exit_code=OUR_FAILURE, signal=0), True
    if _is_interrupted(foreground, ended):
        # Leave the run without a verdict, as if this host had died.
        turn.session.close()
        say("the command was interrupted by SIGTERM; a standby host, or the next start, takes over")
        return ended, False
    return _finish(foreground, command, turn, ended)


def _end_without_turn(job: Once, outcome: Ended, own_failure: CommandEnded | None) -> CommandEnded:
    """Say why nothing is left to do. This host's own failure counts, unless another try has succeeded."""
    verdict = outcome.done.verdict if outcome.done else None
    if own_failure and verdict is not Verdict.RAN:
        if outcome.done and verdict is Verdict.RELEASED:
            say(f"{job.name!r} was {outcome.done.reason}")
        return own_failure
    if outcome.warning and not is_skip(outcome):
        say(outcome.warning)
    # Say this only on a terminal, because cron would send it as a mail from each host.
    elif sys.stderr.isatty():
        say(f"nothing to do: {outcome.why}")
    return CommandEnded(OUR_FAILURE if outcome.undone else 0)


def _is_interrupted(foreground: Foreground, ended: CommandEnded) -> bool:
    """Whether the command failed because its host or pod is shutting down."""
    received = foreground.ending_signals
    return (
        signal.SIGTERM in received
        and not received & _BY_KEYBOARD
        and ended.exit_code != 0
        and not ended.timed_out
    )


def _finish(
    foreground: Foreground, command: Sequence[str], turn: Turn, ended: CommandEnded
) -> tuple[CommandEnded, bool]:
    """Write how a try has ended. Returns how this process would end, and whether another try follows."""
    # If the command has the terminal, only it gets Ctrl-C, and we see that in its exit code.
    cancelled = bool(foreground.ending_signals & _BY_KEYBOARD) or ended.exit_code == 128 + signal.SIGINT
    final = cancelled or ended.timed_out or ended.cut_short
    failure = failure_text(command, ended)
    if ended.cut_short and not (cancelled and failure):
        failure = "; ".join(filter(None, (failure, CUT_SHORT)))
        ended = replace(ended, exit_code=OUR_FAILURE, signal=0)
    elif not failure and signal.SIGTERM in foreground.ending_signals:
        # Another try could do finished work twice, so leave that to a person.
        failure = "the command exited with 0 after SIGTERM: check that its work is complete"
        final = True
        say(failure)
    printed = masked_output(ended.output.decode(errors="replace"))
    output = printed.encode()[-_OUTPUT_KEPT:].decode(errors="ignore")
    stays = not foreground.ending_signals
    # With an `error`, the exit code is ours and not the command's.
    ground = Ground.OTHER if ended.error else Ground.EXIT_CODE
    with _recording_the_end():
        return ended, turn.finish(error=failure, ground=ground, output=output, stays=stays, final=final)


def _run_on_lease(
    foreground: Foreground, command: Sequence[str], env: dict[str, str], turn: Turn
) -> CommandEnded:
    session = turn.session
    return foreground.run(command, env, until=lambda: session.deadline, ttl=session.ttl, tail=_OUTPUT_MASKED)


def _environment(job: Once, turn: Turn | None, store: Mapping[str, str | None]) -> dict[str, str]:
    planned = turn.planned if turn else job.due()
    named = {"JOBGUARD_ONCE": job.name, "JOBGUARD_PLANNED": utc_seconds(planned)}
    return environment(turn, **named, **checkpoint.variables(turn, store))


@contextmanager
def _recording_the_end() -> Iterator[None]:
    """Say what this process waits for, if the store is unreachable when the command has ended."""
    notice = threading.Timer(_SILENT_S, say, ["the command has ended; waiting for the store to record that"])
    notice.daemon = True
    notice.start()
    try:
        yield
    except EndedBySignal:
        say("the command has ended, but this could not be recorded in time, so it may be started again")
        raise
    except Unavailable as error:
        raise OutcomeUnknown(
            f"the command has ended, but this could not be recorded, so it may be started again: {error}"
        ) from error
    finally:
        notice.cancel()
