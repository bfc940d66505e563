"""Read what real workers have reported of a run's subtasks."""

from jobguard import Client, observe
from jobguard.observe.facts.subtasks import RunSubtasks
from jobguard.runs.keys import Occurrence
from tests.harness.workers import Bench, until


def shown(bench: Bench, run: Occurrence) -> observe.Run:
    with Client([bench.store.url], namespace=bench.namespace) as client:
        return observe.run(client, observe.run_id(run))


def counted(
    bench: Bench, run: Occurrence, *, succeeded: int, failed: int = 0, waiting: int = 0
) -> RunSubtasks:
    def reached() -> RunSubtasks | None:
        found = shown(bench, run).subtasks
        counts = found and (found.succeeded, found.failed, found.outstanding)
        return found if counts == (succeeded, failed, waiting) else None

    return until(
        reached, f"{run.job} has {succeeded} good, {failed} failed and {waiting} outstanding subtasks"
    )
