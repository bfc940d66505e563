"""`/locks`: held locks and running jobs, and their release by hand."""

from typing import Annotated

import msgspec
from flask import Blueprint, g

from jobguard import observe
from jobguard.operate import release_holders
from jobguard.runs.records.operator import Audit
from jobguard_webui.api.endpoint import Cursor, Id, IfMatch, Limit, Why, operation
from jobguard_webui.auth import by_api
from jobguard_webui.reading import read, store

bp = Blueprint("locks", __name__, url_prefix="/locks")


class Release(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The reason for a release. For the lock of a run, `then` says whether that run ends or runs again."""

    reason: Why
    then: release_holders.Then = release_holders.Then.END


class Released(msgspec.Struct, frozen=True, kw_only=True):
    """The lock as it was before its release, the entry in the audit log, and what its holder may still do."""

    released: observe.Lock
    audit: Audit
    warnings: list[str] = []


@bp.get("")
@operation()
def index(
    name: Annotated[str, msgspec.Meta(description="Only the locks of exactly this name.")] | None = None,
    containing: Annotated[str, msgspec.Meta(description="Only the locks with this in their name.")]
    | None = None,
    limit: Limit = 50,
    cursor: Cursor | None = None,
) -> observe.Page[observe.Lock]:
    """List held locks and running jobs, by name."""
    return read(
        observe.locks,
        name=name,
        containing=containing,
        limit=limit,
        cursor=cursor,
        arguments=g.visitor.may_change,
    )


@bp.get("/<id>")
@operation(etag=True)
def show(id: Id) -> observe.Lock:
    """Get one lock, with its holder and waiters."""
    return read(observe.lock, id)


@bp.delete("/<id>")
@operation(raises=(release_holders.HolderChanged,))
def release(id: Id, revision: Annotated[int, IfMatch("holder")], asked: Release) -> Released:
    """Take the lock from the holder that `If-Match` names by its `fencing_token`, in double quotes.

    The holder's `check()` raises within a third of its TTL. If the lock's `pool` is "prefork", the worker
    also stops the task. Otherwise the process keeps running.
    """
    released = release_holders.release(
        store().client, id, revision=revision, actor=by_api(asked.reason), then=asked.then
    )
    lock = released.lock
    effects = (release_holders.effect_on_process(lock), release_holders.effect_on_successor(lock))
    return Released(released=lock, audit=released.audit, warnings=[text for text in effects if text])
