"""Check on real processes that a person is told when jobs stop, and not on an ordinary day: `make drills`."""

import multiprocessing
import os
import shutil
import tempfile
import time
from collections.abc import Sequence
from multiprocessing.pool import AsyncResult
from pathlib import Path

import click

from tests.celery.setups.table import CELERYS
from tests.drills.day.play import DAYS
from tests.drills.report import passes
from tests.drills.room import wait_for_room
from tests.drills.site import Build
from tests.drills.table import DRILLS
from tests.harness import folders, redis_program
from tests.harness.failures import note_failures

# The days come first, because they take longest.
_NAMES = [*DAYS, *DRILLS]
# A site takes a tenth of a core. With 15 of them on two cores, healthy stores sometimes time out.
_SIDE_BY_SIDE = 11


def chosen_by(words: Sequence[str]) -> list[str]:
    chosen: set[str] = set()
    for word in words:
        matches = [word] if word in _NAMES else [name for name in _NAMES if word in name]
        if not matches:
            raise click.UsageError(f"No drill has {word!r} in its name.")
        chosen.update(matches)
    return [name for name in _NAMES if name in chosen or not words]


@click.command(epilog=f"The drills: {', '.join(_NAMES)}.")
@click.argument("words", nargs=-1)
@click.option("--release", metavar="COMMIT", help="Drill that build instead of this one.")
@click.option("--celery", type=click.Choice(list(CELERYS)), default="5.5", show_default=True)
@click.option(
    "--side-by-side",
    type=click.IntRange(1),
    default=_SIDE_BY_SIDE,
    show_default=True,
    help="Play at most this many at once. A busy machine plays fewer.",
)
@click.option("--keep", is_flag=True, help="Keep the logs even if all drills pass.")
def main(words: tuple[str, ...], release: str | None, celery: str, side_by_side: int, keep: bool) -> None:
    """Play the drills that have one of the WORDS in their names, or all. A whole name chooses only its drill.

    A fault or an upgrade takes about ten minutes, and an ordinary day 25.
    """
    names = chosen_by(words)
    build = Build(release, celery)
    # These fetch and build their programs once, which the drills would otherwise do side by side.
    redis_program.program()
    build.variables()
    folders.prefer_memory()
    began = time.monotonic()
    folder = Path(tempfile.mkdtemp(prefix="jobguard-drills-"))
    click.echo(f"Playing {len(names)} drills, with their logs in {folder}")
    # Linux divides CPU time evenly between sessions. With one each, a drill that starts starves no other.
    with multiprocessing.get_context("spawn").Pool(side_by_side, os.setsid, maxtasksperchild=1) as pool:
        plays: dict[str, AsyncResult[bool]] = {}
        for name in names:
            wait_for_room(lambda: sum(not play.ready() for play in plays.values()), side_by_side)
            plays[name] = pool.apply_async(passes, (folder, build, name))
        failed = [name for name, play in plays.items() if not play.get()]
        pool.close()
        pool.join()
    note_failures(f"make drills ARGS={name}" for name in failed)
    minutes = (time.monotonic() - began) / 60
    click.echo(f"{len(names) - len(failed)} of {len(names)} drills have passed, in {minutes:.0f} minutes.")
    if failed:
        raise SystemExit(f"See story.txt and the logs in {folder}, for: {' '.join(failed)}")
    if not keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
