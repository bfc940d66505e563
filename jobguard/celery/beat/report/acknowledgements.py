"""Delete the acknowledgement of a problem of the beats or the store when that problem has ended.

Ann acknowledges that no beat leads, and starts one. If that beat stops an hour later, the outage is a new
problem, although it has the same cause. The sender of alarms deletes an acknowledgement with its alarm. This
module does it for a problem that has no alarm, as when no alarms are set up.
"""

import time

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.client import Client
from jobguard.etcd.txn import compare_absent, compare_mod, delete_op
from jobguard.observe.problems import Kind, Trait, has_trait
from jobguard.observe.reader import Reader
from jobguard.observe.views.overview import ProblemsOnly
from jobguard.runs.records.alarm import Acknowledgement
from jobguard.runs.records.encoding import readable
from jobguard.runs.transaction_parts import Fence

# A new leader also needs this long to find and report the problems that it has inherited.
_LOOK_S = 30.0


class EndedAcknowledgements:
    def __init__(self, client: Client) -> None:
        self._reader = Reader(client)
        self._fence: Fence | None = None
        self._looked_at = 0.0

    def round(self, store: LeaderStore) -> None:
        """Look at the start of each term, and then at intervals."""
        is_new_term = store.fence != self._fence
        if is_new_term or time.monotonic() - self._looked_at >= _LOOK_S:
            self.delete(only=Kind.NO_LEADER if is_new_term else None)
            self._fence = store.fence
            self._looked_at = time.monotonic()

    def delete(self, *, only: Kind | None = None) -> None:
        reader = self._reader
        keys = reader.keys
        stored, alarms = reader.read(
            reader.part("acknowledged"), reader.part("alarms", keys_only=True)
        ).ranges
        with_alarm = {keys.parts(kv.key)[1] for kv in alarms}
        candidates = {
            cause: kv
            for kv in stored
            for record in readable([kv], Acknowledgement)
            if (cause := keys.parts(kv.key)[1]) not in with_alarm
            and only in (None, record.kind)
            and _ends_with_its_problem(cause, record)
        }
        if not candidates:
            return
        present = {concern.cause for concern in ProblemsOnly(reader.client).look().attention}
        for cause in candidates.keys() - present:
            kv = candidates[cause]
            unchanged = compare_mod(kv.key, kv.mod_revision), compare_absent(keys.alarm(cause))
            reader.client.txn(unchanged, [delete_op(kv.key)])


def _ends_with_its_problem(cause: str, record: Acknowledgement) -> bool:
    """A job's own problem needs no help. And some records dismiss a warning, or are kept under their kind."""
    is_dismissal = has_trait(record.kind, Trait.ENDS_IF_ACKNOWLEDGED) or cause == record.kind
    return bool(record.kind) and not record.jobs and not is_dismissal
