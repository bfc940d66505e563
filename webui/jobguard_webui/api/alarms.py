"""`/alarms` and `/problems`: where alarms go, and who is working on a problem."""

from typing import Annotated

import msgspec
from flask import Blueprint

from jobguard import observe
from jobguard.observe.facts.alarms import Alarms, alarms
from jobguard.operate import acknowledge as operations
from jobguard.operate import silence as silences
from jobguard_webui.api.endpoint import Id, Moment, operation
from jobguard_webui.api.schedules import Reason, utc
from jobguard_webui.auth import by_api
from jobguard_webui.reading import read, store

bp = Blueprint("alarms", __name__)

Cause = Annotated[str, msgspec.Meta(description="The `cause` of an item in the `attention` of `/status`.")]


class Silence(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """When the silence ends, and the reason for it."""

    until: Moment
    reason: str = ""


@bp.get("/alarms")
@operation()
def show() -> Alarms:
    """Show which process sends alarms to which receiver, and when one last got through."""
    return read(alarms)


@bp.post("/problems/<id>/acknowledge")
@operation()
def acknowledge(id: Cause, why: Reason) -> observe.Concern:
    """Acknowledge a problem. Its alarm is not repeated, and its card shows the reason."""
    return operations.acknowledge(store().client, id, actor=by_api(why.reason))


@bp.post("/problems/<id>/close")
@operation()
def close(id: Cause, why: Reason) -> observe.Concern:
    """End a problem of failed, lost or unreported subtasks. Their runs keep their counts."""
    return operations.close(store().client, id, actor=by_api(why.reason))


@bp.post("/problems/<id>/unacknowledge")
@operation()
def unacknowledge(id: Cause, why: Reason) -> observe.Concern:
    """Withdraw the acknowledgement of a problem, if it has one. The silences of its jobs stay."""
    return operations.unacknowledge(store().client, id, actor=by_api(why.reason))


@bp.post("/problems/<id>/silence")
@operation()
def silence_problem(id: Cause, asked: Silence) -> observe.Concern:
    """Silence all jobs of a problem until a time."""
    return operations.acknowledge(store().client, id, actor=by_api(asked.reason), until=utc(asked.until))


@bp.post("/schedules/<id>/silence")
@operation()
def silence(id: Id, asked: Silence) -> observe.Concern:
    """Silence a job until a time, even if it is healthy now. It raises no alarm, and `/status` stays true."""
    client = store().client
    job = observe.job_of(id)
    health = observe.health_of(client, job)
    return silences.silence(client, [health], utc(asked.until), actor=by_api(asked.reason))


@bp.post("/schedules/<id>/unsilence")
@operation()
def unsilence(id: Id, why: Reason) -> observe.Schedule:
    """End a job's silence. If the job has a problem, its alarm is sent."""
    client = store().client
    job = observe.job_of(id)
    silences.end_silence(client, job, actor=by_api(why.reason))
    return observe.schedule(client, job)
