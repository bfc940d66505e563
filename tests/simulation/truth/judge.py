"""Find where `jobguard status` and the alarms differ from the facts.

1. If owed work is undone and its patience has passed, `status` names the job, and an alarm has come.
2. If all work is done or not yet due, `status` succeeds, and no alarm comes.
3. "Recovered" comes only after the work that failed has succeeded.
4. One lasting cause gives one alarm.
5. A subtask that is running is not called lost.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from math import inf

from tests.simulation.truth.exceptions import EXCEPTIONS, Excuse
from tests.simulation.truth.facts import Facts
from tests.simulation.truth.history import History, Job
from tests.simulation.truth.ledger import Ledger, Outcome, Piece, Run
from tests.simulation.truth.seen import PEOPLE, RECOVERED, WEBHOOK, Alarm, Seen

_DELIVERY_S = 10.0  # from the decision to send an alarm until it arrives


class Untruth(StrEnum):
    ALL_WELL = "status does not report undone work"
    FALSE_PROBLEM = "status reports a problem that there is not"
    NO_ALARM = "no alarm has come for undone work"
    FALSE_ALARM = "a false alarm"
    WRONG_EVENT = "an alarm has the wrong event"
    CALLED_LOST = "an alarm says that a running subtask was lost"
    EARLY_ALARM = "an alarm comes before alert_after runs have gone wrong"
    SECOND_ALARM = "a second alarm for one cause"
    FALSE_RECOVERY = "a recovery although the work has not succeeded"
    NO_RECOVERY = "no recovery has come although the problem is over"


@dataclass(frozen=True, slots=True)
class Finding:
    untruth: Untruth
    at: float
    about: object

    def __str__(self) -> str:
        return f"{self.untruth}, at {self.at:.0f} s: {self.about}"


def judge(history: History, ledger: Ledger, seen: Seen) -> tuple[list[str], list[Finding]]:
    """Return the names of the exceptions that a history needs, and the first finding of each kind."""

    def findings(excuses: Sequence[Excuse]) -> list[Finding]:
        return list(_findings(Facts(history, ledger, excuses), seen))

    found = findings(EXCEPTIONS)
    needed = []
    if found != findings(()):
        without = {
            each.name: findings([other for other in EXCEPTIONS if other is not each]) for each in EXCEPTIONS
        }
        needed = [name for name, each in without.items() if len(each) > len(found)]
    first = {each.untruth: each for each in reversed(found)}
    return needed, sorted(first.values(), key=lambda each: each.at)


def _findings(facts: Facts, seen: Seen) -> Iterator[Finding]:
    project = facts.history.project
    for look in seen.looks:
        if bool(look.exit_code) != bool(look.jobs):
            yield Finding(Untruth.FALSE_PROBLEM, look.at, look)
    for job in project.jobs:
        case = _Case(facts, seen, job)
        yield from case.judge_status()
        for receiver in (WEBHOOK, PEOPLE) if project.notifies else (WEBHOOK,):
            alarms = [each for each in seen.alarms if (each.receiver, each.job) == (receiver, job.name)]
            yield from case.judge_alarms(alarms)
            yield from case.judge_silence(alarms)


class _Case:
    """The runs of one job, and what was said about them."""

    def __init__(self, facts: Facts, seen: Seen, job: Job) -> None:
        self._facts, self._looks, self._job = facts, seen.looks, job
        self._runs = facts.runs(job.name)

    def _suspects(self, now: float) -> list[Piece]:
        return [each for run in self._runs for each in self._facts.suspects(run, now)]

    def _is_excused(self, now: float) -> bool:
        return any(self._facts.is_excused(run, now) for run in self._runs)

    def _may_be_reported(self, now: float) -> bool:
        return bool(self._suspects(now)) or self._is_excused(now)

    def _overdue(self, now: float) -> list[Piece]:
        return [each for run in self._runs for each in self._facts.overdue(run, now)]

    def judge_status(self) -> Iterator[Finding]:
        facts, name = self._facts, self._job.name
        for look in self._looks:
            if name in look.jobs:
                if not self._may_be_reported(look.at):
                    yield Finding(Untruth.FALSE_PROBLEM, look.at, look)
            elif overdue := self._overdue(look.at):
                yield Finding(Untruth.ALL_WELL, look.at, overdue[0].story())
            else:  # a later run may have ended the problem, but only after it was shown
                shown = max(
                    (each.at for each in self._looks if name in each.jobs and each.at < look.at), default=0
                )
                for run in self._runs:
                    undone = facts.overdue(run, look.at, excused=False)
                    if undone and shown < min(map(facts.suspect_from, undone)):
                        yield Finding(Untruth.ALL_WELL, look.at, undone[0].story())

    # --- alarms that came ---

    def judge_alarms(self, alarms: Sequence[Alarm]) -> Iterator[Finding]:
        incident: list[Alarm] = []
        for alarm in alarms:
            if alarm.event == RECOVERED:
                if not incident or not self._has_recovered(incident[0], alarm.at):
                    yield Finding(Untruth.FALSE_RECOVERY, alarm.at, alarm)
                incident = []
            else:
                incident.append(alarm)
                if not self._is_excused_hang(alarm) and (untruth := self._wrong_with(incident)):
                    yield Finding(untruth, alarm.at, alarm)

    def _is_excused_hang(self, alarm: Alarm) -> bool:
        return "still waiting for its subtasks" in alarm.text and self._is_excused(alarm.at)

    def _wrong_with(self, incident: Sequence[Alarm]) -> Untruth | None:
        """Return what is wrong with the latest alarm since the last recovery."""
        facts, alarm = self._facts, incident[-1]
        causes = [each for run in self._runs for each in facts.causes(run, alarm.at)]
        if not causes:
            return Untruth.FALSE_ALARM
        if alarm.event and not any(alarm.event in self._events(each, alarm.at) for each in causes):
            return Untruth.WRONG_EVENT
        are_running = all(
            self._is_running(each, at) for each in causes for at in (alarm.at - _DELIVERY_S, alarm.at)
        )
        if are_running and re.search(r"(was|were) lost", alarm.text):
            return Untruth.CALLED_LOST
        if len(self._bad_runs_in_a_row(alarm.at)) < self._job.alert_after:
            return Untruth.EARLY_ALARM
        incident = [each for each in incident if not self._is_excused_hang(each)]
        kinds = {self._is_loss(piece, each.at) for each in incident for piece in self._suspects(each.at)}
        return Untruth.SECOND_ALARM if len(incident) > len(kinds) else None

    def _is_loss(self, piece: Piece, now: float) -> bool:
        """Whether a suspect piece is lost at this time. It may still report a failure."""
        if piece.sends or self._facts.is_hidden(piece):
            has_failed = piece.outcome is Outcome.FAILED and piece.end.at <= now
            return self._facts.is_loss(piece) and not has_failed
        return any(each.end.at > now and self._is_loss(each, now) for each in piece.after)

    def _is_running(self, piece: Piece, now: float) -> bool:
        """Whether a worker that lives and reports is at work on the last delivery of a piece."""
        starts = [start for start in piece.starts if start.at <= now]
        if not starts or now >= piece.end.at or self._facts.is_hidden(piece):
            return False
        has_retried = any(starts[-1].at < send.at <= now for send in piece.sends)
        return not has_retried and now < self._facts.ledger.kills.get(starts[-1].worker, inf)

    def _events(self, piece: Piece, now: float) -> set[str]:
        """Return the events that may describe a suspect piece. An expired one may count as failed."""
        events = {"lost"} if self._facts.is_loss(piece) else set()
        return events | {"failed"} if not self._is_loss(piece, now) or piece.expires <= now else events

    def _bad_runs_in_a_row(self, now: float) -> set[Run]:
        """Return the runs that may have gone wrong since `status` last found the job healthy."""
        looks = [each for each in self._looks if each.at < now - _DELIVERY_S]
        since = max((each.at for each in looks if self._job.name not in each.jobs), default=0)
        times = [now, *(each.at for each in self._looks if since <= each.at <= now)]
        return {each.run for at in times for each in self._suspects(at)}

    def _has_recovered(self, alarm: Alarm, now: float) -> bool:
        facts, decided = self._facts, now - _DELIVERY_S
        lasting = {*self._overdue(decided)} & {*self._overdue(now)}
        is_any_over = any(facts.over_from(each) <= now for each in self._suspects(alarm.at))
        return (is_any_over or self._is_excused_hang(alarm)) and all(map(facts.is_muted, lasting))

    # --- alarms that did not come ---

    def judge_silence(self, alarms: Sequence[Alarm]) -> Iterator[Finding]:
        for look in self._looks:
            last = next((each for each in reversed(alarms) if each.at <= look.at), None)
            if last and last.event != RECOVERED:
                if not self._may_be_reported(look.at) and not self._may_be_reported(look.at - _DELIVERY_S):
                    yield Finding(Untruth.NO_RECOVERY, look.at, last)
                continue
            for piece in self._needing_alarm(look.at):
                if not last or last.at < self._facts.suspect_from(piece):
                    yield Finding(Untruth.NO_ALARM, look.at, piece.story())

    def _needing_alarm(self, now: float) -> Iterator[Piece]:
        """Yield the first overdue piece of each run that completes `alert_after` bad runs in a row."""
        facts, in_a_row = self._facts, 0
        for run in self._runs:
            overdue = facts.overdue(run, now, excused=self._job.alert_after > 1)
            loud = [each for each in overdue if not facts.is_muted(each)]
            in_a_row = 0 if facts.is_tolerated(run, loud) else in_a_row + 1
            if in_a_row >= self._job.alert_after:
                yield min(loud, key=facts.suspect_from)
