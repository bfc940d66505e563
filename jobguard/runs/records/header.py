"""Build and read the header by which a message names its run.

A guarded run is an ordinary Celery message with one more header. It says, for example, "attempt 1 of the
digest that was due at 02:00". The worker claims exactly that attempt. A message without the header is an
ordinary call, which needs no claim.
"""

from typing import Any

import msgspec

from jobguard.runs.keys import Occurrence, moment, task_id
from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders, structs_in

HEADER = "jobguard"
"""The one message header of jobguard. Celery merges it with its own."""


class Header(Record, frozen=True, kw_only=True):
    """The message header `jobguard`, which names the run and the attempt that a message belongs to.

    The sender sets these:

    - `overlap` says what to do if another run of the job is in progress: skip this run, let it wait, or allow
      both.
    - `own_call` and `published` are copied from `Open`.
    - `deadline` is copied from there, too, in seconds since 1970. Only a run's first message has it.
    - `identity` is the id in the namespace's `Identity`. If it is empty, any store may claim.
    - `task_id` is the id of the run's message. If it is empty, `belongs_to` goes by the message's parent.
    - `without_store`: the store was unreachable when the message was sent, so perhaps no beat will resend it.
    - `asks`: if the worker's lease expires, the beat asks it whether the body still runs.
    - `result_key` encrypts the result in the run's verdict, so it is never stored. It is in hexadecimal.

    Workers count why they have sent the message again:

    - `replaces` is the retry whose message a dying process has used up.
    - `deaths` is how many processes in a row died before they began that retry.
    - `passed_on` counts workers of another store or namespace.
    - `handed_on` counts workers that could not claim the run. It holds only for retry `handed_on_r`, because
      the next retry inherits the header.
    """

    job: str
    nominal: str
    n: int
    ns: str = "default"
    overlap: str = "skip"
    replaces: int = -1
    deaths: int = 0
    own_call: bool = False
    identity: str = ""
    passed_on: int = 0
    handed_on: int = 0
    handed_on_r: int = 0
    published: int = 0
    without_store: bool = False
    task_id: str = ""
    deadline: float = 0.0
    asks: bool = False
    result_key: str = ""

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
    except msgspec.ValidationError, ValueError:
        return None
    return read


build_decoders(*structs_in(globals()))
