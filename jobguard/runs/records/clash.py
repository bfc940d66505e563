"""Define the records which say that the beats of one namespace do not belong together."""

from jobguard.runs.records.encoding import Record
from jobguard.runs.records.schedule import Deploy
from jobguard.system.struct_types import build_decoders


class Clash(Record, frozen=True, kw_only=True):
    """A beat that refuses to lead in another project's namespace, stored under clashes/<beat> on a lease."""

    beat: str
    objection: str


class OwnEntries(Record, frozen=True, kw_only=True):
    """The first few `jobs` that only a standby has, stored under own-entries/<beat> on a lease.

    With `withdrawn`, the beat is the leader, whose code has this `version`. It plans the schedule of that
    deploy, whose own beat is gone, and `jobs` are those that differ.

    `disputed` has the first few other jobs that this beat's code defines differently, and says in what.
    """

    beat: str
    jobs: list[str]
    version: int = 0
    withdrawn: Deploy | None = None
    disputed: dict[str, list[str]] = {}


build_decoders(Clash, OwnEntries)
