"""What a process reports about the live configuration that it follows."""

from datetime import datetime

from jobguard.runs.records.encoding import Record

READER_TTL_S = 24 * 3600
"""A report outlives its process by this long at most, if that was killed, frozen or cut off."""

FIRST_REPORT_S = 1.0
"""A reader without a failure reports only after so long, because many processes end sooner."""

WITHDRAWN = b""
"""This replaces a report just before it is deleted on purpose. So a watcher can tell that from an expiry."""


class ReaderReport(Record, frozen=True, kw_only=True):
    """How far one process has followed the values below `prefix`.

    It is stored under config-readers/<pid space>/<pid>/<lease>.

    - `type` and `fields` describe a typed configuration. `fields` is None for `jobguard.Config`.
    - `forbids_other_keys` is true of a type that rejects a key which is none of its fields.
    - `cluster` and `revision` name the state of the store whose callbacks have all ended. 0 stands for none.
    - `count` is the number of values in that state. It reveals a deletion, which leaves no revision behind.
    - `failure` says why the values do not fit the type, or what a callback has raised.
    - `failed_keys` has the failure for each key whose callback has raised. If it is empty, `failure` is about
      all keys.
    - `kept` names the values that the process has kept from a store which an empty one has replaced.
    """

    prefix: str
    host: str
    pid: int
    at: datetime
    type: str = ""
    fields: tuple[str, ...] | None = None
    forbids_other_keys: bool = False
    has_callbacks: bool = False
    cluster: int = 0
    revision: int = 0
    count: int = 0
    failure: str = ""
    kept: tuple[str, ...] = ()
    failed_keys: dict[str, str] = {}

    @property
    def refusal(self) -> str:
        """Why the values do not fit the type, if that is the failure."""
        start = refusal_text(self.type, "")
        return self.failure.removeprefix(start) if self.failure.startswith(start) else ""


def refusal_text(type_name: str, why: str) -> str:
    """Return the `failure` of a refusal. Its beginning is part of the stored format."""
    return f"the values do not fit its type {type_name}: {why}"
