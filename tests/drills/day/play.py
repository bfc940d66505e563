"""Play a day without faults, one act after the other. Record what the team sees.

A rest follows each act, in which most alarms would come. Two wait for ten minutes: those about a receiver,
and about different schedules. So greylisting and deploys come first, and no beat restarts after them.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from tests.drills.day import acts
from tests.drills.day.judge import Diary, PlayedAct
from tests.drills.play import working_site
from tests.drills.servers import BrokerKind
from tests.drills.site import Build, Layout, Site

_REST_S = 120

Act = Callable[[Site], None]


@dataclass(frozen=True)
class Day:
    """`release` is the build with which it begins, unless the command names one."""

    layout: Layout
    acts: Sequence[Act]
    release: str | None = None


_THREE_NODES = Layout(nodes=3, workers=2, has_mail=True, app="tests.drills.day.app")
_POSTGRESQL = replace(_THREE_NODES, store="postgres", nodes=1)
_ORDINARY = (
    acts.greylisted_alarm,
    acts.deploy,
    acts.roll_back,
    acts.restart_store,
    acts.restart_broker,
    acts.busy_queue,
    acts.calls_by_hand,
    acts.back_up,
)
_UPGRADE = (acts.upgrade_jobguard, acts.roll_jobguard_back)

DAYS = {
    "day-on-three-nodes": Day(_THREE_NODES, _ORDINARY),
    "day-on-postgresql": Day(replace(_POSTGRESQL, broker=BrokerKind.RABBITMQ), _ORDINARY),
    "upgrade-on-three-nodes": Day(_THREE_NODES, _UPGRADE, acts.LATEST_RELEASE),
    "upgrade-on-postgresql": Day(_POSTGRESQL, _UPGRADE, acts.LATEST_RELEASE),
}


def play_day(name: str, folder: Path, build: Build) -> Diary:
    day = DAYS[name]
    played = []
    looks = []
    with ExitStack() as stack:
        site = working_site(day.layout, folder, replace(build, release=build.release or day.release), stack)
        for act in day.acts:
            began = time.time()
            act(site)
            played.append(
                PlayedAct(
                    act.__name__,
                    began,
                    time.time(),
                    delays_runs=act is acts.busy_queue,
                    fails_a_job=act is acts.greylisted_alarm,
                )
            )
            time.sleep(_REST_S)
            looks.append(replace(site.look(), alerts=site.alerts_since(began)))
        return Diary(
            acts=played,
            ended=time.time(),
            starts=site.ledger("starts"),
            successes=site.ledger("successes"),
            messages=site.messages(),
            mails=[subject.removeprefix("jobguard: ") for subject in site.mail.subjects],
            looks=looks,
        )
