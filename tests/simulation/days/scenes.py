"""Days that are written by hand. The test suite plays them all, and each planted bug names one."""

from dataclasses import replace

from tests.simulation.days.day import ADDED, DAILY, Day, Event, Job, Kind, Project

_POLL = Job("poll", 20, 2.3)
_LONG = Job("poll", 30, 23.3)
_NIGHTLY = Job("nightly", DAILY, 2.3, crontab=True, at=180)

SCENES = {
    "moved-crontab": Day(
        Project((_NIGHTLY,), pool="threads"),
        Event(Kind.EDIT, at=70, lasts_s=25, jobs=(replace(_NIGHTLY, at=60), ADDED)),
    ),
    "store-restart": Day(Project((_LONG,)), Event(Kind.STORE, at=32, lasts_s=60)),
    "store-restart-acks-late": Day(Project((replace(_LONG, acks_late=True),)), Event(Kind.STORE, 32, 60)),
    "store-restart-no-control": Day(
        Project((_LONG, replace(_LONG, name="sync", acks_late=True)), remote_control=False),
        Event(Kind.STORE, 32, 60),
    ),
    "store-restart-expires": Day(Project((replace(_POLL, expires=600),), beats=2), Event(Kind.STORE, 30, 20)),
    "database-restart": Day(
        Project((replace(_POLL, retries=True),), pool="solo", broker="amqp"), Event(Kind.DATABASE, 35, 25)
    ),
    "results-restart": Day(
        Project((replace(_POLL, retries=True),)), Event(Kind.DATABASE, 27, 42, harsh=True)
    ),
    "no-workers": Day(Project((_POLL,)), Event(Kind.NO_WORKERS, at=30, lasts_s=90)),
    "cold-start": Day(Project((replace(_NIGHTLY, at=60, expires=600),)), Event(Kind.NO_WORKERS, 30, 140), 15),
    "busy-queue": Day(Project((replace(_NIGHTLY, at=60),), prefetch=1), Event(Kind.BUSY_QUEUE, 55, 110), 15),
    "overload": Day(Project((_POLL, _NIGHTLY), pool="solo", prefetch=1), Event(Kind.OVERLOAD, lasts_s=130)),
    "busy-threads-and-a-retry": Day(
        Project((Job("poll", 60, 0.3, tries_twice=True),), pool="threads"), Event(Kind.BUSY_QUEUE, 65, 95), 0
    ),
    "deploy": Day(Project((_POLL,)), Event(Kind.DEPLOY, at=35, lasts_s=90), settles_s=10),
    "deploy-threads": Day(
        Project((_POLL,), pool="threads", remote_control=False), Event(Kind.DEPLOY, 35, 90), settles_s=10
    ),
    "broker-restart-no-control": Day(
        Project((replace(_POLL, tries_twice=True),), remote_control=False),
        Event(Kind.BROKER, 45, 10, harsh=True),
        settles_s=90,
    ),
    "broker-restart-holds-up-the-beat": Day(
        Project((Job("poll", 60, 0.3, crontab=True),), pool="threads"), Event(Kind.BROKER, 45, 46)
    ),
    "broker-restart-loses-a-retry-that-expires": Day(
        Project((Job("poll", 30, 2.3, expires=15, tries_twice=True),)), Event(Kind.BROKER, 37, 3, harsh=True)
    ),
    "broker-restart-hides-the-end-of-a-task": Day(
        Project((Job("poll", 20, 13.3, acks_late=True),), remote_control=False),
        Event(Kind.BROKER, 27, 52),
        settles_s=10,
    ),
    "long-task-no-control": Day(
        Project((replace(_NIGHTLY, at=60, work_s=70),), remote_control=False), Event(Kind.CALM), 110
    ),
    "store-restart-solo": Day(
        Project((replace(_LONG, acks_late=True),), pool="solo"), Event(Kind.STORE, 35, 20), settles_s=10
    ),
    "store-restart-unguarded": Day(
        Project((_POLL, replace(_POLL, name="sync")), pool="solo", policy={"no_quorum": "run-unguarded"}),
        Event(Kind.STORE, 35.5, 60),
        settles_s=10,
    ),
    "no-workers-and-retries": Day(
        Project((Job("poll", 30, 7.3, expires=600, tries_twice=True),), pool="solo"),
        Event(Kind.NO_WORKERS, 38, 110),
    ),
    "deploy-kills-a-retry": Day(
        Project((replace(_POLL, tries_twice=True),), pool="solo", remote_control=False),
        Event(Kind.DEPLOY, 31, 40, harsh=True),
    ),
    "deploy-stops-a-beat-that-has-just-planned": Day(
        Project((_POLL,), remote_control=False), Event(Kind.DEPLOY, 34.501, 10), settles_s=20
    ),
    # These two are short enough for real processes.
    "real-store-restart": Day(
        Project((Job("poll", 10, 7.3),), session_ttl=4), Event(Kind.STORE, at=11, lasts_s=6), settles_s=12
    ),
    "real-deploy": Day(Project((Job("poll", 5, 0.3),)), Event(Kind.DEPLOY, at=7, lasts_s=12), settles_s=8),
}
