"""Say in one sentence whether all is well, and what to do if it is not.

This is the verdict of the first page, for terminals and scripts.
"""

from typing import Literal

import msgspec
from msgspec.structs import asdict

from jobguard.client import Client
from jobguard.errors import Unavailable, WrongCluster
from jobguard.observe.health.concern import Concern
from jobguard.observe.health.store import why_unreadable
from jobguard.observe.views.overview import Overview, overview


class Trouble(Concern, frozen=True, kw_only=True):
    """Something that needs an operator's attention. `text` says why, and `fix` what to do."""


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The overall health. `summary` describes it in a sentence.

    `state` is "down" if the store accepts no writes, and "trouble" if a job or anything urgent needs
    attention. `attention` lists every problem, as on the first page.
    """

    state: Literal["well", "trouble", "down"]
    summary: str
    attention: list[Trouble]
    jobs: int
    running: int
    stale: bool = False


def status(client: Client, *, stale: bool = False) -> Status:
    try:
        return status_of(overview(client, stale=stale))
    except (Unavailable, WrongCluster):
        if not (concerns := why_unreadable(client)):
            raise
    attention = [Trouble(**asdict(each)) for each in concerns]
    return Status(state="down", summary=f"{concerns[0].headline}.", attention=attention, jobs=0, running=0)


def status_of(page: Overview) -> Status:
    state: Literal["well", "trouble", "down"] = "well"
    if page.cluster.health == "down":
        state = "down"
    elif any(each.is_trouble for each in page.attention):
        state = "trouble"
    return Status(
        state=state,
        summary=page.headline,
        attention=[Trouble(**asdict(each)) for each in page.attention],
        jobs=page.jobs,
        running=page.running_now,
        stale=page.stale,
    )
