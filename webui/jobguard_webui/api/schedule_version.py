"""`/deploy`: which version of the code has the active schedule, and how to roll back."""

from typing import Annotated

import msgspec
from flask import Blueprint

from jobguard import observe
from jobguard.operate import schedules
from jobguard_webui.api.endpoint import IfMatch, operation
from jobguard_webui.auth import by_api
from jobguard_webui.reading import read, store

bp = Blueprint("deploy", __name__, url_prefix="/deploy")

SeenRevision = Annotated[int | None, IfMatch("deploy", optional=True)]


class WantedDeploy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The version of the code whose schedule to activate. `force` lets it replace a newer version."""

    version: Annotated[int, msgspec.Meta(ge=0)]
    force: bool = False
    reason: str = ""


class InstalledDeploy(msgspec.Struct, frozen=True, kw_only=True):
    """The version that was asked for, and the deploy that is active now.

    The next beat of `version` that leads activates its schedule. `deploy` is null if no beat has led yet.
    """

    version: int
    deploy: observe.Deploy | None


@bp.get("")
@operation(etag=True, raises=(observe.NotFound,))
def show() -> observe.Deploy:
    """Get the version whose schedule is active."""
    return read(observe.deploy)


@bp.put("")
@operation(raises=(schedules.OlderSchedule, schedules.DeployChanged))
def install(wanted: WantedDeploy, revision: SeenRevision = None) -> InstalledDeploy:
    """Activate the schedule of a version of the code.

    The beats do this by themselves, but they never replace the schedule of a newer version. To roll back, set
    `force`. With `If-Match`, this does not replace another deploy than the one you saw.
    """
    client = store().client
    who = by_api(wanted.reason)
    schedules.install(client, wanted.version, actor=who, force=wanted.force, revision=revision)
    return InstalledDeploy(version=wanted.version, deploy=observe.find_deploy(client))
