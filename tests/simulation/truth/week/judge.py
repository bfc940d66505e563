"""Score a week's messages against its ledger, by the third law.

    Every piece of undone work reaches a person once, and a person is interrupted only when they can act.

There are three counts:

1. Incidents without a timely alarm. An alarm must say what is wrong: see `_EXPECTED`.
2. Undone runs that no message names within a day. A message names a run if it names the job, and has the
   run's time or counts it. A run also needs no more words while an alarm about such runs of its job is open.
3. Surplus messages. An incident needs one alarm, one all-clear, and a reminder for each day that it lasts.
   Every other message of the seven days is surplus, also a daily report, and the alarm of a single failure.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from tests.simulation.truth.week import reading
from tests.simulation.truth.week.ledger import Ledger, Mail, Outcome, Undone, when
from tests.simulation.truth.week.team import DAY, HOUR, MINUTE, PARTNERS, WEEK, Incident, Kind, Run, Week

NAMED_WITHIN_S = DAY + 31 * MINUTE  # the model may need half an hour for its next look


class _Expected(NamedTuple):
    within_s: float  # from when the incident can first be seen
    says: str  # a pattern; by default, the name of the incident's error
    names_job: bool = True


# The manual promises a failure's alarm within a minute, and another minute for jobs to join it. The third
# minute is for a lease to expire, or for a beat to settle.
_SOON_S = 3 * MINUTE
_EXPECTED = {
    Kind.BROKEN: _Expected(_SOON_S, ""),
    Kind.NIGHTLY: _Expected(_SOON_S, ""),
    Kind.SUBTASKS: _Expected(_SOON_S, ""),
    Kind.NEW_IN_FLAKY: _Expected(_SOON_S, ""),
    Kind.NEW_IN_BROKEN: _Expected(_SOON_S, ""),
    Kind.KILL: _Expected(_SOON_S, "lost"),
    Kind.RETRYING: _Expected(HOUR, ""),  # twenty retries, and it never needs more than two
    Kind.HANG: _Expected(20 * MINUTE, "hang"),  # twelve times its longest run
    Kind.DEAD_QUEUE: _Expected(90 + _SOON_S, f"queue.{{1,3}}{PARTNERS}", False),  # overdue after 90 s
    Kind.NO_BEAT: _Expected(_SOON_S, r"(?s)(?=.*\bbeat\b)(?=.*miss)", False),  # once the beat is back
    Kind.NO_JOBS: _Expected(5 * MINUTE, r"empty|no jobs|all (\d+ )?jobs (are|were|have)", False),
}


@dataclass
class Score:
    untimely: list[tuple[Kind, str]] = field(default_factory=list)  # each with what was expected
    unnamed: list[Undone] = field(default_factory=list)
    surplus: list[Mail] = field(default_factory=list)
    incidents: int = 0
    undone: int = 0
    messages: int = 0
    holds: int = 0
    migrations: int = 0
    harmed: list[Run] = field(default_factory=list)  # ran during a migration, or is daily and lost in a hold


def judge(week: Week, ledger: Ledger) -> Score:
    undone = sorted(each for each in ledger.undone(week) if each.due < min(WEEK, week.end))
    score = Score(incidents=len(week.incidents), undone=len(undone))
    score.holds, score.migrations, score.harmed = len(ledger.holds), ledger.migrations, _harmed(week, ledger)
    needed: set[Mail] = set()
    counted: set[Undone] = set()
    for incident in week.incidents:
        visible, over = _visible_from(incident, week, ledger), _over_at(incident, week, ledger)
        mails = [each for each in ledger.mails if each not in needed]
        alarm = next((each for each in mails if _is_alarm(each, incident, over)), None)
        latest = visible + _EXPECTED[incident.kind].within_s
        if alarm is None or alarm.at > latest:
            came = f"it came at {when(alarm.at)}" if alarm else "none came"
            job = f" for {incident.jobs[0]}" * (len(incident.jobs) == 1)
            score.untimely.append((incident.kind, f"an alarm{job} was due by {when(latest)}, and {came}"))
        if alarm:
            own = [alarm, *_follow_ups(alarm, incident, over, mails)]
            needed.update(own)
            counted.update(_counted_as_a_whole(incident, own, undone))
    score.unnamed = [each for each in _unnamed(undone, ledger.mails) if each not in counted]
    mails = [each for each in ledger.mails if each.at < WEEK]
    score.surplus, score.messages = [each for each in mails if each not in needed], len(mails)
    return score


def _harmed(week: Week, ledger: Ledger) -> list[Run]:
    daily = (job for job in week.jobs if job.every_s >= DAY)
    held = (Run(job.name, due) for job in daily for hold in ledger.holds for due in job.times(*hold))
    # A deploy that loses all jobs is an incident of its own.
    gone = [each for each in week.incidents if each.kind is Kind.NO_JOBS]
    wanted = (
        run for run in held if not any(each.at - MINUTE < run.due < each.until + MINUTE for each in gone)
    )
    return sorted(ledger.beside_migration.union(run for run in wanted if run not in ledger.ends))


# --- incidents ---


def _runs_from(at: float, job: str, week: Week) -> Iterator[Run]:
    (times,) = (each.times(at, week.end) for each in week.jobs if each.name == job)
    return (Run(job, due) for due in times)


def _visible_from(incident: Incident, week: Week, ledger: Ledger) -> float:
    """Return when the incident has first had an effect that jobguard could report."""
    match incident.kind:
        case Kind.NO_BEAT:
            return incident.until
        case Kind.DEAD_QUEUE:
            return min(run.due for job in incident.jobs for run in _runs_from(incident.at, job, week))
        case Kind.KILL | Kind.HANG | Kind.RETRYING | Kind.NO_JOBS:
            return incident.at
    return ledger.ends[Run(incident.jobs[0], int(incident.at))].at


def _over_at(incident: Incident, week: Week, ledger: Ledger) -> float:
    """Return when the first of its jobs has succeeded after the repair."""
    runs = (run for run in _runs_from(incident.at - DAY, incident.jobs[0], week) if run in ledger.ends)
    ends = (ledger.ends[run] for run in runs)
    return next((at for at, outcome in ends if outcome is Outcome.DONE and at >= incident.until), week.end)


def _is_alarm(mail: Mail, incident: Incident, over: float) -> bool:
    expected, text = _EXPECTED[incident.kind], reading.text_of(mail)
    if not incident.at <= mail.at <= over + _SOON_S:
        return False
    if mail.kind != "failure" and incident.kind is not Kind.NO_BEAT:  # which is over when it is reported
        return False
    if expected.names_job and not reading.names(text, incident.jobs[0]):
        return False
    return bool(re.search(expected.says or incident.error.partition(":")[0], text, re.IGNORECASE))


def _follow_ups(alarm: Mail, incident: Incident, over: float, mails: Sequence[Mail]) -> Iterator[Mail]:
    """Yield the reminders and the all-clear that an incident may have after its alarm."""
    days, of_all_jobs = 1, incident.kind in (Kind.NO_BEAT, Kind.NO_JOBS)
    for mail in (each for each in mails if each.at > alarm.at):
        # If a second alarm has taken the place of the first one, it has the all-clear.
        has_ended = mail.kind == "success" and incident.until <= mail.at <= over + _SOON_S and not of_all_jobs
        if mail.thread != alarm.thread and not (has_ended and reading.about(mail, incident.jobs[0])):
            continue
        if mail.kind == "success":
            if mail.at >= incident.until:
                yield mail
            return
        if mail.at > over + HOUR:
            return
        if mail.at >= alarm.at + days * DAY - MINUTE:
            days += 1
            yield mail


def _counted_as_a_whole(incident: Incident, own: Sequence[Mail], undone: Sequence[Undone]) -> list[Undone]:
    """Return the runs of an incident of several jobs, if one of its messages has their sum."""
    outcome = {Kind.NO_BEAT: Outcome.MISSED, Kind.DEAD_QUEUE: Outcome.DROPPED}.get(incident.kind)
    during = (each for each in undone if incident.at <= each.due < incident.until)
    runs = [each for each in during if each.outcome is outcome and each.job in incident.jobs]
    later = (reading.text_of(each) for each in own if each.at >= incident.until)
    return runs if runs and any(reading.count_in(text, outcome) >= len(runs) for text in later) else []


# --- undone runs ---


def _unnamed(undone: Sequence[Undone], mails: Sequence[Mail]) -> list[Undone]:
    alike: dict[tuple[str, Outcome], list[Undone]] = defaultdict(list)
    for run in undone:
        alike[run.job, run.outcome].append(run)
    return sorted(run for runs in alike.values() for run in _unnamed_of_one_job(runs, mails))


def _unnamed_of_one_job(runs: Sequence[Undone], mails: Sequence[Mail]) -> list[Undone]:
    """Return those of a job's runs with one outcome that no message accounts for."""
    job, outcome = runs[0].job, runs[0].outcome
    said = [(mail, text) for mail in mails if reading.tells_of(text := reading.about(mail, job), outcome)]
    alarms = [(mail.at, _all_clear_at(mail, job, mails)) for mail, _ in said if mail.kind == "failure"]
    named = {
        run for run in runs if any(at <= run.end + _SOON_S and run.end + DAY < until for at, until in alarms)
    }
    for mail, text in said:
        lately = [run for run in runs if run.due <= mail.at <= run.end + NAMED_WITHIN_S]
        ended, count = [run for run in lately if run.end <= mail.at + MINUTE], reading.count_in(text, outcome)
        timed = [run for run in lately if reading.has_time_of(text, run)]
        if mail.kind == "info" and count:
            # A report may leave out what an alarm has said. Its times are those of runs in its count.
            named.update([run for run in ended if run not in named][:count])
        else:
            named.update(timed, [run for run in ended if run.end <= mail.at][::-1][:count])
    return [run for run in runs if run not in named]


def _all_clear_at(alarm: Mail, job: str, mails: Sequence[Mail]) -> float:
    """Return when an alarm has ended. If its thread has no end, another alarm has taken its place."""
    ends = [each for each in mails if each.kind == "success" and each.at >= alarm.at]
    own = (each.at for each in ends if each.thread == alarm.thread)
    return next(own, None) or next((each.at for each in ends if reading.about(each, job)), inf)


# --- for people ---


def findings(score: Score) -> Iterator[str]:
    """Yield a line for each incident without a timely alarm, and for each job's unnamed runs of one kind."""
    yield from (f"{kind}: {expected}" for kind, expected in score.untimely)
    yield from (f"a hold has not protected {job}'s run of {when(due)}" for job, due in score.harmed)
    firsts = {(each.job, each.outcome): each for each in reversed(score.unnamed)}
    for (job, outcome), count in Counter((each.job, each.outcome) for each in score.unnamed).items():
        first = when(firsts[job, outcome].due)
        yield f"no message names {count} of {job}'s runs ({outcome}); the first was due {first}"
