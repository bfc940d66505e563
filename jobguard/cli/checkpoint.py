"""`jobguard checkpoint`: store how far a command has come that `jobguard run --once` has started.

`jobguard run` names the run and its store in the command's environment. The names of these variables begin
with JOBGUARD_ONCE, because any other unknown name counts as a misspelt setting.
"""

import json
import os
import time
from collections.abc import Mapping
from datetime import datetime

import click
import msgspec

from jobguard.body.checkpoints import StoredProgress
from jobguard.cli.foreground_command import why
from jobguard.cli.options import connect
from jobguard.errors import JobguardError, OutcomeUnknown
from jobguard.inputs import config_dir
from jobguard.once import Turn
from jobguard.runs.host_runs import holder_key
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.run import Checkpoint
from jobguard.runs.transaction_parts import see

LAST = "JOBGUARD_ONCE_CHECKPOINT"
_RUN = "JOBGUARD_ONCE_RUN"
_WITHOUT_STORE = "unguarded"
# An option whose name has one of these endings names a path.
_FILES = ("cacert", "cert", "key", "_file", "_dir")


class _Attempt(msgspec.Struct, frozen=True):
    job: str
    nominal: datetime
    token: int
    lost: int
    ttl: float
    # These are the options of `jobguard run` that say where the store is.
    options: dict[str, str]


def variables(turn: Turn | None, options: Mapping[str, str | None]) -> dict[str, str]:
    """Return what a command needs to resume and to store checkpoints. Without a `turn`, it has no store."""
    if turn is None:
        return {LAST: "", _RUN: _WITHOUT_STORE}
    progress = turn.progress
    last = turn.progress.last_checkpoint()
    # Make the paths absolute, because the command may change its directory.
    given = {
        name: str(config_dir.absolute(v)) if name.endswith(_FILES) else v for name, v in options.items() if v
    }
    attempt = _Attempt(
        progress.run.job, turn.planned, int(progress.token), progress.lost, float(turn.session.ttl), given
    )
    is_text = isinstance(last, str) and "\0" not in last
    folder = os.environ.get(config_dir.VARIABLE)
    return {
        **({config_dir.VARIABLE: str(config_dir.absolute(folder))} if folder else {}),
        LAST: last if is_text else "" if last is None else json.dumps(last),
        _RUN: msgspec.json.encode(attempt).decode(),
    }


@click.command(epilog='Example: jobguard checkpoint "$file" --done 412 --total 1000')
@click.argument("value")
@click.option("--done", type=click.IntRange(0), help="How many items are done, for operators to see.")
@click.option("--total", type=click.IntRange(0), help="The total number of items.")
def checkpoint(value: str, done: int | None, total: int | None) -> None:
    """Save the progress of a command that `jobguard run --once` started.

    The next try of the run finds VALUE in $JOBGUARD_ONCE_CHECKPOINT. Exits with 1 if it is not stored, for
    example because another host has taken the run over. The command must stop then.
    """
    described = os.environ.get(_RUN, "")
    if described == _WITHOUT_STORE:
        return
    try:
        attempt = msgspec.json.decode(described, type=_Attempt)
    except msgspec.DecodeError:
        raise click.UsageError("call this from a command that `jobguard run --once` has started") from None
    try:
        _store(attempt, value, done, total)
    except JobguardError as error:
        raise click.ClickException(why(error)) from None


def _store(attempt: _Attempt, value: str, done: int | None, total: int | None) -> None:
    until = time.monotonic() + attempt.ttl

    def check() -> None:
        if time.monotonic() > until:
            raise OutcomeUnknown("the store does not answer, so the checkpoint may not be stored")

    with connect(attempt.options) as client:
        keys = Keys(client.namespace)
        run = Occurrence(attempt.job, attempt.nominal)
        before = see(client.get(keys.checkpoint(run)), Checkpoint)
        StoredProgress(
            client=client,
            keys=keys,
            run=run,
            claim=holder_key(keys, run.job),
            token=attempt.token,
            check=check,
            lost=attempt.lost,
            found=before.record if before else None,
            revision=before.mod_revision if before else 0,
            # The command has the last checkpoint in its environment, so that counts as read.
            was_read=True,
        ).checkpoint(value, done, total)
