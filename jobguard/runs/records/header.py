"""Build and read the header by which a message names its run."""

from typing import Any

import msgspec

from jobguard.runs.keys import Occurrence, moment, task_id
from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders, structs_in

HEADER = "jobguard"
"""The one message header of jobguard. Celery merges it with its own."""


class Header(Record, frozen=True, kw_only=True):
    """The message header `jobguard`, which names the run and the attempt that a message belongs to."""

    job: str
    nominal: str
    n: int
    ns: str = "default"
    overlap: str = (
        "skip"  # if another run of the job is in progress: skip this one, let it wait, or allow both
    )
    replaces: int = -1  # the retry whose message was used up by a process that died
    deaths: int = 0  # of processes, one after the other, before they began that retry
    own_call: bool = False  # as in Open: no beat can send this call again, so its worker does
    identity: str = ""  # the id in the namespace's Identity; empty in messages of older code
    passed_on: int = 0  # how many workers of another store or namespace have sent it on
    handed_on: int = 0  # how often workers that could not claim it have sent it on; older code drops both
    handed_on_r: int = 0  # the retry for which that counts, because the next retry inherits the header
    published: int = 0  # as in Open, before this message was sent
    without_store: bool = False  # sent while the store was unreachable, so perhaps no beat will send it again
    task_id: str = ""  # of the run's message; older code does not set it, and drops it when it resends
    deadline: float = 0.0  # as in Open, in seconds since 1970; only in the first message of a run
    asks: bool = False  # the beat asks a worker whose lease has expired whether the body still runs
    result_key: str = ""  # encrypts the result in the run's verdict, so it is never stored; in hexadecimal

    @property
    def occurrence(self) -> Occurrence:
        return Occurrence(self.job, moment(self.nominal))

    def belongs_to(self, message_id: str, parent_id: str | None) -> bool:
        """Whether a message with this header is the run's, and not a subtask that has inherited it."""
        if self.task_id:
            return message_id == self.task_id
        # A task's own `apply_async` may have chosen another id than the beat. But a beat's message has no
        # parent, and a retry, a replacement or a resent message is its own parent.
        return parent_id in (None, message_id) or message_id == task_id(self.ns, self.occurrence, self.n)

    def text(self, r: int, task_id: str) -> str:
        """Return the text that names this delivery in a worker's log."""
        return f"{self.job} {self.nominal} attempt {self.n}.{r} [{task_id}]"


def header(namespace: str, run: Occurrence, n: int, overlap: str = "skip", **fields: Any) -> dict[str, Any]:
    """Build the header for attempt `n` of a run, with more `fields`, in types that all serializers know."""
    built = Header(job=run.job, nominal=run.stamp, n=n, ns=namespace, overlap=overlap, **fields)
    return dict(msgspec.to_builtins(built))


def read_header(value: object) -> Header | None:
    """Read the message header `jobguard`. Return None if it is missing, or of an unknown version."""
    try:
        read = msgspec.convert(value, Header)
        read.occurrence  # noqa: B018 - raises ValueError if the header names no time
    except (msgspec.ValidationError, ValueError):
        return None
    return read


build_decoders(*structs_in(globals()))
