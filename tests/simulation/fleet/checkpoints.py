"""Check the checkpoints of bodies that resume. Each is a step's number, and the fencing token of its body."""

import json

from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Active, Checkpoint
from jobguard_store.machine.apply import Machine
from jobguard_store.machine.results import ChangeEvent
from tests.simulation.fleet.ledger import Body, Broken
from tests.simulation.fleet.records import KEYS


class Checkpoints:
    def __init__(self) -> None:
        # By run and cluster, because a restored store has forgotten what came after its backup.
        self._reached: dict[tuple[Occurrence, int], tuple[int, int]] = {}  # the step, and by which token

    def stored(self, body: Body, step: int) -> None:
        """Note that `checkpoint` has returned."""
        reached = step, body.run.fencing_token
        self._reached[_name(body)] = max(reached, self._reached.get(_name(body), reached))

    def resume(self, body: Body, last: list[int] | None) -> None:
        """Check that a body repeats no step for which an earlier one has stored a checkpoint."""
        step, token = self._reached.get(_name(body), (0, 0))
        if token < body.run.fencing_token and (last[0] if last else 0) < step:
            raise Broken(f"{body} resumes at {last}, and step {step} was done")

    def written(self, store: Machine, event: ChangeEvent, *, restored: bool) -> None:
        """Check that only the body with the claim moves a checkpoint, and only to the next step."""
        run = KEYS.occurrence(event.record.key)
        (step, token), claim = _value(event.record.value), store.keys.get(KEYS.active(run))
        # A claim that was written again after its lease had expired has a new key, but the same attempt.
        held = claim and decode(claim.value, Active)
        attempt = held and store.keys.get(KEYS.attempt(run, held.n, held.r))
        if not attempt or attempt.create_revision != token:
            raise Broken(f"the checkpoint of {run} was moved with the token {token}, which has no claim")
        before = _value(event.previous.value)[0] if event.previous else 0
        if step <= before or (step > before + 1 and not restored):  # a backup lacks the latest steps
            raise Broken(f"the checkpoint of {run} was moved from step {before} to {step}")


def _name(body: Body) -> tuple[Occurrence, int]:
    return Occurrence(body.run.job, body.run.nominal_time), body.run.cluster_id


def _value(record: bytes) -> list[int]:
    return list(json.loads(decode(record, Checkpoint).value))
