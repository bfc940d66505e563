"""Take silenced jobs out of the alarms that are open. Pure.

An alarm that waited for a silenced job would hold back the all-clear of its other jobs. And without an open
alarm, a problem that outlasts the silence is new, so it is reported at once.
"""

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from jobguard.alarms.incidents import AlarmChange
from jobguard.observe.health.job_health import JobHealth
from jobguard.runs.records.alarm import Alarm


def without_silenced(alarms: Iterable[Alarm], jobs: Mapping[str, JobHealth]) -> Iterator[AlarmChange]:
    """Yield a step for each alarm with a silenced job. None of them sends a message to people."""
    for alarm in alarms:
        rest = {
            name: seen
            for name, seen in alarm.jobs.items()
            if not (name in jobs and jobs[name].silenced_until)
        }
        if len(rest) < len(alarm.jobs):
            yield AlarmChange(keep=replace(alarm, jobs=rest)) if rest else AlarmChange(close=[alarm.cause])
