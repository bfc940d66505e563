"""Map each error to its problem type and status in the REST API, and to its exit code in the CLI.

Invariant: programs rely on these names and numbers, so a released one never changes.
"""

from dataclasses import dataclass, replace
from typing import Any

import msgspec

from jobguard.errors import (
    MAKE_ROOM,
    ConfigurationError,
    JobguardError,
    NotAcquired,
    NotPermitted,
    OutcomeUnknown,
    ServerError,
    Unavailable,
    WrongCluster,
)
from jobguard.etcd.space import is_full
from jobguard.inputs.urls import DATABASE_SCHEME
from jobguard.observe import BadCursor, NotFound
from jobguard.observe.connection_errors import is_expired_certificate, is_refused_password
from jobguard.observe.problems import NEW_PASSWORD
from jobguard.observe.wording import sentence
from jobguard.operate.audited import KeyReused, changes_made
from jobguard.operate.await_run import StillRunning
from jobguard.operate.config_changes import ValueChanged
from jobguard.operate.config_readers import NotApplied, Superseded
from jobguard.operate.copy_keys import SourceUnavailable
from jobguard.operate.manual_runs import NotConfirmed
from jobguard.operate.release_holders import HolderChanged
from jobguard.operate.schedules import DeployChanged, OlderSchedule, ScheduleChanged, ScheduleExists


@dataclass(frozen=True, slots=True)
class ErrorKind:
    """How the REST API and the CLI report one kind of error."""

    name: str
    status: int
    title: str
    exit_code: int = 1
    next_step: str = ""


class PartlyDone(OutcomeUnknown):
    """The store stopped answering after it had made some of the changes that the caller wanted, or all."""


_FAILED = ErrorKind("failed", 500, "This did not work")
_LOOK_FIRST = "Check the current state before you try again."
_FIND_THE_STORE = (
    "Check that a majority of its nodes is running, "
    "and that the config folder or JOBGUARD_ENDPOINTS names them."
)
_FIND_THE_DATABASE = "Check that the database is running, and that JOBGUARD_ENDPOINTS has its URL."
_RENEW = 'See "Renew certificates" in docs/operations.md.'
_LOG_IN = (
    "Set JOBGUARD_USERNAME and JOBGUARD_PASSWORD to those of a user who may do it, or give --config-dir the "
    "folder admin."
)

# The first class that matches an error decides.
KINDS: tuple[tuple[type[JobguardError], ErrorKind], ...] = tuple(
    {
        NotFound: ErrorKind("not-found", 404, "Not found", 3),
        HolderChanged: ErrorKind("holder-changed", 412, "The holder has changed", 4, _LOOK_FIRST),
        ScheduleChanged: ErrorKind("schedule-changed", 412, "The schedule has changed", 4, _LOOK_FIRST),
        DeployChanged: ErrorKind("schedule-changed", 412, "The schedule has changed", 4, _LOOK_FIRST),
        ValueChanged: ErrorKind("value-changed", 412, "The value has changed", 4, _LOOK_FIRST),
        Superseded: ErrorKind("value-changed", 412, "The value has changed", 4, _LOOK_FIRST),
        ScheduleExists: ErrorKind("schedule-exists", 409, "The name is taken", 4),
        OlderSchedule: ErrorKind("older-schedule", 409, "A newer schedule is active", 4),
        NotConfirmed: ErrorKind("not-confirmed", 409, "The count differs from the confirmed one", 4),
        KeyReused: ErrorKind("key-reused", 422, "The key was used for another request", 4),
        BadCursor: ErrorKind("bad-cursor", 400, "Bad cursor", 2),
        ConfigurationError: ErrorKind("bad-request", 400, "Bad request", 2),
        NotAcquired: ErrorKind("timed-out", 409, "Not acquired in time", 8),
        StillRunning: ErrorKind("timed-out", 409, "Not ended in time", 8),
        NotApplied: ErrorKind("not-applied", 409, "Not applied by all readers", 9),
        SourceUnavailable: ErrorKind(
            "unavailable",
            503,
            "The store to copy from does not answer",
            6,
            "Check that it is running, and that its addresses are right.",
        ),
        Unavailable: ErrorKind("unavailable", 503, "The store does not answer", 6, _FIND_THE_STORE),
        WrongCluster: _FAILED,
        PartlyDone: ErrorKind(
            "unknown-outcome", 504, "This may be only partly done", 7, "The audit log has what was done."
        ),
        OutcomeUnknown: ErrorKind(
            "unknown-outcome", 504, "It is not known whether this was done", 7, _LOOK_FIRST
        ),
        NotPermitted: ErrorKind("not-permitted", 502, "The store does not permit this", 5, _LOG_IN),
        ServerError: ErrorKind("refused-by-store", 502, "The store refused"),
        JobguardError: _FAILED,
    }.items()
)


def error_to_report(error: JobguardError) -> JobguardError:
    """Return the error to report. It is PartlyDone if the store fell silent after some changes were made."""
    made = changes_made()
    if not made or not isinstance(error, Unavailable | OutcomeUnknown):
        return error
    changes = "one change was" if made == 1 else f"{made} changes were"
    return PartlyDone(f"{changes} made, and then the store did not answer: {error}")


def kind_of(error: JobguardError) -> ErrorKind:
    kind = kind_of_family(type(error))
    if kind.next_step == _FIND_THE_STORE and is_refused_password(str(error)):
        return replace(kind, title="The store refuses the password", next_step=sentence(NEW_PASSWORD))
    if kind.next_step == _FIND_THE_STORE and is_expired_certificate(str(error)):
        return replace(kind, title="A certificate has expired", next_step=_RENEW)
    # The error's text has the address, which shows whether the store is a database.
    if kind.next_step == _FIND_THE_STORE and DATABASE_SCHEME in str(error):
        return replace(kind, next_step=_FIND_THE_DATABASE)
    return replace(kind, next_step=f"The store is full: {MAKE_ROOM}.") if is_full(error) else kind


def kind_of_family(family: type[JobguardError]) -> ErrorKind:
    return next(kind for known, kind in KINDS if issubclass(family, known))


def current(error: JobguardError) -> object:
    """Return the present holder, schedule or value, if the request failed because that had changed."""
    return (
        error.now
        if isinstance(error, HolderChanged | ScheduleChanged | DeployChanged | ValueChanged)
        else None
    )


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An error in the JSON form of RFC 9457.

    `type` is for programs and never changes, and `detail` is for people. `instance` is the path of the
    request. If the request failed because something had changed, `current` is its new state.
    """

    type: str
    title: str
    status: int
    detail: str
    instance: str = ""
    current: Any = None


def body(kind: ErrorKind, detail: str, *, instance: str = "", current: object = None) -> Problem:
    """Return what the REST API answers, or `--json` prints, for an error."""
    return Problem(
        type=f"urn:jobguard:problem:{kind.name}",
        title=kind.title,
        status=kind.status,
        detail=detail,
        instance=instance,
        current=current,
    )
