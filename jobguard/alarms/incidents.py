"""Play one round of the alarms for people, so that each cause has one alarm.

Every few seconds, the sender has a list of present problems and a list of open alarms. Say that the digest is
failing and has no alarm, while the export has an alarm and is healthy again. The round then returns two
changes, which open one alarm and close the other. It has four stages, and none of them does any I/O:

1. `rules.weigh` finds the concerns that are worth an alarm.
2. `endings` closes the open alarms that are over.
3. `rules.decide` finds the concerns that get a message now.
4. `changes` makes the record that goes with each message. `Notify` then stores and sends both.
"""

import dataclasses
from collections.abc import Container, Mapping, Sequence
from datetime import datetime

from msgspec.structs import replace

from jobguard.alarms.cases import Case
from jobguard.alarms.changes import AlarmChange, change_for
from jobguard.alarms.endings import endings
from jobguard.alarms.memory import Memory
from jobguard.alarms.rules import AlarmFacts, Jobs, decide, weigh
from jobguard.observe.health.concern import Concern
from jobguard.observe.problems import Kind
from jobguard.runs.records.alarm import Alarm

# When these end, the runs that have piled up get time to start.
_HOLD_UP_ALL_RUNS = (Kind.NO_BROKER, Kind.UNREADABLE)


class Causes:
    """The rounds of one sender. `cases` has what the last round has decided about each cause, and why."""

    def __init__(self) -> None:
        self._memory = Memory()
        self.cases: dict[str, Case] = {}

    def steps(
        self,
        concerns: Sequence[Concern],
        jobs: Jobs,
        alarms: Mapping[str, Alarm],
        now: datetime,
        *,
        settled: bool = True,
        held: bool = False,
        unended: Container[str] = (),
    ) -> list[AlarmChange]:
        """Return what to do, given the `alarms` that are open. `unended` has the ids of the open runs."""
        cases = {concern.cause: weigh(concern, jobs, held=held) for concern in concerns}
        alarming = {cause: case.concern for cause, case in cases.items() if not case.outcome}

        opened = [_only_named(alarm) for alarm in alarms.values()]
        ended = endings(opened, alarming, jobs, unended, settled=settled)
        closed = {cause for change in ended for cause in change.close}
        staying = {alarm.cause: alarm for alarm in opened if alarm.cause not in closed}
        if any(alarm.kind in _HOLD_UP_ALL_RUNS for alarm in opened if alarm.cause in closed):
            self._memory = dataclasses.replace(self._memory, broker_back_at=now)

        facts = AlarmFacts(
            jobs=jobs,
            now=now,
            settled=settled,
            alarms=staying,
            changing={change.keep.cause for change in ended if change.keep},
            lingering=[alarm for alarm in staying.values() if alarm.cause not in alarming],
            memory=self._memory.seeing(concerns, now),
        )
        self.cases = cases | {cause: decide(cases[cause], facts) for cause in alarming}
        gathering = {cause: case.gathering for cause, case in self.cases.items() if case.gathering}
        self._memory = dataclasses.replace(facts.memory, gathering=gathering)

        sent = (change_for(case, facts) for case in self.cases.values())
        return [*ended, *filter(None, sent)]


def _only_named(alarm: Alarm) -> Alarm:
    """Leave out the jobs that joined an alarm without a message: they came later, and have no headline."""
    named = {name: seen for name, seen in alarm.jobs.items() if seen.headline or seen.at <= alarm.at}
    return replace(alarm, jobs=named or alarm.jobs)
