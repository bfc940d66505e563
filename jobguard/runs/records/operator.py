"""Define the records of operators: who they are, what they have changed, and which stacks they ask for."""

from datetime import datetime
from typing import Literal

import msgspec

from jobguard.runs.records.encoding import Record
from jobguard.system.struct_types import build_decoders, structs_in

Role = Literal["viewer", "operator", "admin"]


class Person(Record, frozen=True, kw_only=True):
    """A person or a program that may use the web UI and the REST API, stored under people/<name>.

    `digest` is the digest of the person's token. It is empty if they sign in through a proxy.
    """

    name: str
    role: Role
    digest: str = ""
    since: datetime
    by: str = ""


class Asked(Record, frozen=True, kw_only=True):
    """A request that may be sent again, stored for a day under asked/<digest of its key>.

    `request` is a digest of what was asked for, and `runs` has the ids of the runs concerned.
    """

    request: str
    runs: list[str]


class Audit(Record, frozen=True, kw_only=True):
    """A change that an operator or a deploy made, with its reason, as the audit log keeps it."""

    # It is stored under audit/<time>-<nonce>, in the same transaction as the change itself.
    at: datetime
    by: str
    action: str
    target: str
    reason: str
    via: str = ""
    before: str = ""
    after: str = ""
    # A rollback of the live configuration names the revision whose values it has restored.
    rolled_back_to: int | None = None


class StackRequest(Record, frozen=True, kw_only=True):
    """An operator's request for the stack of a running body, stored under stack-requests/<id>.

    The request and its answer are attached to a short lease of the operator's, so neither stays in the store.
    """

    # This nonce identifies the claim under which the body runs.
    nonce: str


class StackFrame(msgspec.Struct, frozen=True):
    """One call in a stack. `code` is its line of source code, with secrets masked."""

    file: str
    line: int
    function: str
    code: str = ""


class StackAnswer(Record, frozen=True, kw_only=True):
    """The answer to a `StackRequest`, stored under stack-answers/<id>.

    `frames` has the most recent call last. It is empty if the stack could not be read. `log` has the
    body's last log lines, if its worker collects them.
    """

    frames: tuple[StackFrame, ...] = ()
    log: str | None = None


build_decoders(*structs_in(globals()))
