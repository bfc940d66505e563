"""Define the records by which an operator asks for the stack of a running body, and gets it.

Both are attached to a short lease of the operator's, so neither stays in the store.
"""

import msgspec

from jobguard.host.struct_types import build_decoders, structs_in
from jobguard.runs.records.encoding import Record


class StackRequest(Record, frozen=True, kw_only=True):
    """A request to the process that has a claim, stored under stack-requests/<id>."""

    nonce: str  # of the claim


class StackFrame(msgspec.Struct, frozen=True):
    """One call in a stack. `code` is its line of source code, with secrets masked."""

    file: str
    line: int
    function: str
    code: str = ""


class StackAnswer(Record, frozen=True, kw_only=True):
    """The answer, stored under stack-answers/<id>."""

    frames: tuple[StackFrame, ...] = ()  # the most recent call last; none if the stack could not be read


build_decoders(*structs_in(globals()))
