"""Bugs that the ledger must find: each is planted in every process of the cast.

Place in the house   ledger_app -> ledger_plants -> jobguard
Takes                a name, from the environment of the cast
Gives                the library with that bug
Never                is imported by anything but the ledger's app and its tests
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from jobguard.celery.beat.recover import recovery as beat_recovery
from jobguard.runs import claims, recovery
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.run import Attempt
from jobguard.runs.state import Phase, RunState


def copies_run() -> None:
    """A claim compares neither whether this attempt was claimed before, nor whether it runs."""
    claim = claims.claim

    def uncompared(keys: Keys, occurrence: Occurrence, attempt: Attempt, **named: Any) -> Any:
        step = claim(keys, occurrence, attempt, **named)
        taken = keys.attempt(occurrence, attempt.n, attempt.r), keys.active(occurrence)
        return replace(step, compare=tuple(each for each in step.compare if each.key not in taken))

    claims.claim = uncompared


def lost_runs_are_forgotten() -> None:
    """The leader waits for a run whose worker died."""
    decide = recovery.decide

    def patient(state: RunState, facts: recovery.RunFacts) -> recovery.RecoveryStep:
        return recovery.DoNothing() if state.phase is Phase.LAPSED else decide(state, facts)

    beat_recovery.decide = patient  # type: ignore[attr-defined]


PLANTS: dict[str, Callable[[], None]] = {
    each.__name__: each for each in (copies_run, lost_runs_are_forgotten)
}
