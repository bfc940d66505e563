"""Days that are written by hand. The test suite plays them all."""

from tests.simulation.days.day import ADDED, DAILY, Day, Event, Job, Kind, Project

_POLL = Job("poll", 20, 2.3)
_NIGHTLY = Job("nightly", DAILY, 2.3, crontab=True, at=180)

SCENES = {
    "calm": Day(Project((_POLL,), pool="solo", broker="amqp", beats=2), Event(Kind.CALM)),
    "moved-crontab": Day(
        Project((_NIGHTLY,), pool="threads"),
        Event(Kind.EDIT, at=70, jobs=(Job("nightly", DAILY, 2.3, crontab=True, at=60), ADDED)),
    ),
}
