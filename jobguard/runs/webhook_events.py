"""Keep the events for the webhook in the store until its receiver has taken them."""

from collections.abc import Sequence
from datetime import datetime

from jobguard.etcd.txn import delete_op, put_op
from jobguard.host.struct_types import structs_in, study
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record, encode
from jobguard.runs.transaction_parts import Fence, Transaction, only_if

RECOVERED = "recovered"


class JobEvent(Record, frozen=True, kw_only=True):
    """Something that the webhook's receiver is told about a job.

    It is stored under events/<id> until the receiver has taken it. While the job is in trouble, its last
    event is also stored under told/<job>.
    """

    id: str
    at: datetime
    event: str  # failed, lost, missed, late, hanging or recovered
    job: str
    state: str = ""  # of the job, as the first page has it
    why: str = ""
    since: datetime | None = None
    run_id: str = ""


def tell(keys: Keys, fence: Fence, events: Sequence[JobEvent]) -> Transaction[bool]:
    """Write up to 60 events that the webhook's receiver is to be told, at most one for each job."""
    return only_if(
        (fence.holds(),),
        *(put_op(keys.event(each.id), encode(each)) for each in events),
        *(
            delete_op(keys.told(each.job))
            if each.event == RECOVERED
            else put_op(keys.told(each.job), encode(each))
            for each in events
        ),
    )


def taken(keys: Keys, fence: Fence, event: JobEvent) -> Transaction[bool]:
    """Delete an event that the webhook's receiver has taken."""
    return only_if((fence.holds(),), delete_op(keys.event(event.id)))


study(*structs_in(globals()))
