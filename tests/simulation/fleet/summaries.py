"""Check that each job's summary in the store counts every verdict once, whatever happened to the beats."""

from typing import TYPE_CHECKING

from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done
from jobguard.runs.summary.job_summary import JobSummary, Summarised, summed_up
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.records import KEYS, records

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

_NEWEST = 200  # revisions that a beat may not have counted yet


def check_summaries(world: World) -> None:
    state = world.store.machine
    mark = state.keys.get(KEYS.summarised())
    counted = decode(mark.value, Summarised).revision if mark else 0
    ended = sorted(records(state, "done"), key=lambda each: (each.mod_revision, each.key))
    left = [each for each in ended if each.mod_revision > counted]
    if left and left[0].mod_revision < state.revision - _NEWEST:
        raise Broken(f"{left[0].key.decode()} and {len(left) - 1} later verdicts count in no summary")
    verdicts: dict[str, list[Done]] = {}
    for each in ended:
        if each.mod_revision <= counted:
            verdicts.setdefault(KEYS.parts(each.key)[1], []).append(decode(each.value, Done))
    written = {
        KEYS.parts(each.key)[1]: decode(each.value, JobSummary) for each in records(state, "summaries")
    }
    for job in {**verdicts, **written}:
        right, _ = summed_up(JobSummary(), verdicts.get(job, []))
        if written.get(job) != right:
            raise Broken(f"the summary of {job} is {written.get(job)}, and should be {right}")
