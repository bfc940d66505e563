"""Jobs that are due at a time of day which is missing or comes twice, as some clocks change in each history.

After a minute, the clocks of Irkutsk go from 2:00 to 3:00, and those of Perth from 3:00 to 2:00.
"""

from typing import TYPE_CHECKING, Any

from celery.schedules import crontab

from jobguard.runs.records.encoding import decode
from jobguard.runs.records.schedule import StoredSchedule
from tests.simulation.fleet.ledger import Broken
from tests.simulation.fleet.records import KEYS, records
from tests.simulation.fleet.standard_library import EPOCH
from tests.simulation.fleet.tasks import NOTE

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World

CLOCKS = "clocks "  # the names of these jobs begin with it
# When a job of 2:01 is due, by the table in docs/policies.md.
_DUE: dict[tuple[str, str], list[float]] = {
    ("Asia/Irkutsk", "once"): [60.0],
    ("Asia/Irkutsk", "skip"): [],
    ("Australia/Perth", "once"): [],
    ("Australia/Perth", "both"): [120.0],
}
POLICIES = {f"{CLOCKS}{zone} {dst}": {"zone": zone, "dst": dst} for zone, dst in _DUE}


def entries() -> dict[str, Any]:
    return {name: {"task": NOTE, "schedule": crontab(hour="2", minute="1")} for name in POLICIES}


def check_clock_changes(world: World) -> None:
    """Check which runs were planned, whatever became of them."""
    if world.faults.backups.restored:
        return
    runs = [
        KEYS.occurrence(each.key) for kind in ("open", "done") for each in records(world.store.machine, kind)
    ]
    schedules = [decode(each.value, StoredSchedule) for each in records(world.store.machine, "schedules")]
    since = {each.job: each.since.timestamp() - EPOCH for each in schedules}
    for name, wanted in zip(POLICIES, _DUE.values(), strict=True):
        found = [each.nominal.timestamp() - EPOCH for each in runs if each.job == name]
        if found != [due for due in wanted if due > since[name]]:
            raise Broken(f"{name} was due at {found}, and not at {wanted}")
