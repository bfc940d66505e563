"""Let a crowd wait for one lock in one process, and compare the time with an earlier release.

Also count the threads and files of a process that has many lock objects.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from benchmarks.turns import Sample, take_turns
from tests.harness import releases
from tests.harness.stores import Kind, running

FORMS = ("threads", "tasks", "greenlets")
UNSHARED = {"objects": "objects wait for one lock", "locks": "locks are held"}
OBJECTS = 300
STORES: tuple[Kind, ...] = ("jobguard", "postgres")


def measure(url: str, form: str, waiters: int, commit: str = "") -> Sample:
    """Return the seconds for all waiters, and the open files and further threads while they wait."""
    command = [sys.executable, "-m", "benchmarks.apps.lock_crowd", url, form, str(waiters)]
    env = os.environ | (releases.variables(commit) if commit else {})
    sample: Sample = json.loads(subprocess.check_output(command, env=env, timeout=600))
    return sample


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default="e18096a8", metavar="COMMIT")
    parser.add_argument("--waiters", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    for kind in STORES:
        with tempfile.TemporaryDirectory() as folder, running(kind, Path(folder)) as store:
            for form, situation in UNSHARED.items():
                used = measure(store.endpoints[0], form, OBJECTS)
                print(f"{kind}, {OBJECTS} {situation}: {used['threads']} threads, {used['files']} files")
            for form in FORMS:
                turn = partial(measure, store.endpoints[0], form)
                subjects = {
                    "few": partial(turn, 10),
                    "now": partial(turn, args.waiters),
                    "then": partial(turn, args.waiters, args.against),
                }
                turns = take_turns(subjects, args.rounds)
                print(
                    f"{kind}, {form}: {turns.ratio('now', 'then', 'seconds')} of the time of {args.against}"
                )
                for each in ("files", "threads"):
                    print(
                        f"  {turns.median('now', each)} {each}; with 10 waiters, {turns.median('few', each)}"
                    )


if __name__ == "__main__":
    main()
