"""Compare the CPU time of a run in two builds of jobguard.

A shared machine's speed drifts by more than most changes gain. So each build gets its own nodes, broker, beat
and worker, and their jobs are due in the same second. They compete for the cores, so only the ratio of their
CPU times means anything.
"""

import sys

from benchmarks.burst import together
from benchmarks.report import table
from benchmarks.session import Session
from benchmarks.systems import PARTS, System
from benchmarks.turns import Sample, Turns


def measure(session: Session, ours: System, theirs: System, jobs: int, rounds: int) -> Turns:
    samples: dict[str, list[Sample]] = {ours.name: [], theirs.name: []}
    for number in range(1, rounds + 1):
        systems = (ours, theirs) if number % 2 else (theirs, ours)
        for system, sample in zip(systems, together(session, systems, jobs), strict=True):
            samples[system.name].append(sample)
            print(f"round {number} of {rounds}, {system.name}: {sample['all']:.2f} ms", file=sys.stderr)
    return Turns(samples)


def report(turns: Turns) -> str:
    ours, theirs = turns.samples
    rows = [
        (part, turns.median(ours, part), turns.median(theirs, part), turns.ratio(ours, theirs, part))
        for part in ("all", *PARTS)
    ]
    return table((f"CPU ms for each run; rounds: {turns.rounds}", ours, theirs, "ratio"), rows)
