"""Keep the events for the webhook in the store until its receiver has taken them."""

from collections.abc import Sequence
from datetime import datetime

from jobguard.etcd.txn import delete_op, put_op
from jobguard.etcd.wire import RequestOp
from jobguard.host.struct_types import build_decoders, structs_in
from jobguard.jobs.about import NOTHING, About
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record, encode

RECOVERED = "recovered"


class JobEvent(Record, frozen=True, kw_only=True):
    """Something that the webhook's receiver is notified of, about a job.

    It is stored under events/<id> until the receiver has taken it. While the job is unhealthy, its last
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
    about: About = NOTHING
    hidden_run: datetime | None = None  # a run that was reported, while a late or hanging one is shown

    @property
    def subject(self) -> str:
        return self.job

    @property
    def summary(self) -> str:
        return f"{self.event!r} of {self.job!r}"


def tell(keys: Keys, events: Sequence[JobEvent]) -> tuple[RequestOp, ...]:
    """Return the operations that store up to 60 events for the webhook, at most one for each job."""
    return (
        *(put_op(keys.event(each.id), encode(each)) for each in events),
        *(
            delete_op(keys.told(each.job))
            if each.event == RECOVERED
            else put_op(keys.told(each.job), encode(each))
            for each in events
        ),
    )


build_decoders(*structs_in(globals()))
