"""Define the record which says that two projects or environments use one namespace."""

from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders


class Clash(Record, frozen=True, kw_only=True):
    """A beat that refuses to lead in another project's namespace, stored under clashes/<beat> on a lease."""

    beat: str
    objection: str


build_decoders(Clash)
