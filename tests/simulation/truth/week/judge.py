"""Score a week's messages against its ledger, by the third law.

    Interrupt a person only when they can act, and account for everything else each day.

There are four counts:

1. Incidents without a timely alarm. An alarm must say what is wrong: see `_EXPECTED`.
2. Lines of the daily reports that disagree with the ledger, or are missing: see `accounts.py`.
3. False alarms, which ask for a worker although each queue has one, or is about to get one.
4. Alarms, which interrupt a person. Reminders are among them.

It also lists the work that jobguard itself has cost, by a hold or by a repeat.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.simulation.truth.week import reading
from tests.simulation.truth.week.accounts import Comparison, compare
from tests.simulation.truth.week.ledger import Ledger, Mail, Outcome, when
from tests.simulation.truth.week.team import DAY, HOUR, MINUTE, PARTNERS, WEEK, Incident, Kind, Run, Week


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
    Kind.NEGLECTED: _Expected(_SOON_S, ""),
    Kind.SHARED: _Expected(_SOON_S, ""),
    Kind.SHARED_AGAIN: _Expected(_SOON_S, ""),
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
    accounts: Comparison = field(default_factory=Comparison)
    false_alarms: list[Mail] = field(default_factory=list)
    incidents: int = 0
    alarms: int = 0
    messages: int = 0
    repeats: int = 0
    behind_repeats: int = 0
    unworked: list[Run] = field(default_factory=list)  # of those
    acknowledged: int = 0
    holds: int = 0
    migrations: int = 0
    harmed: list[Run] = field(default_factory=list)  # ran during a migration, or is daily and lost in a hold


def judge(week: Week, ledger: Ledger) -> Score:
    score = Score(accounts=compare(week, ledger), incidents=len(week.incidents))
    score.holds, score.migrations, score.harmed = len(ledger.holds), ledger.migrations, _harmed(week, ledger)
    score.repeats, score.acknowledged = len(ledger.repeats), ledger.acknowledged
    score.behind_repeats, score.unworked = len(ledger.behind_repeats), ledger.periods_without_work()
    score.false_alarms = [each for each in ledger.mails if _is_false_alarm(each, week)]
    unused = list(ledger.mails)
    for incident in week.incidents:
        visible, over = _visible_from(incident, week, ledger), _over_at(incident, week, ledger)
        alarm = next((each for each in unused if _is_alarm(each, incident, over)), None)
        latest = visible + _EXPECTED[incident.kind].within_s
        if alarm is None or alarm.at > latest:
            came = f"it came at {when(alarm.at)}" if alarm else "none came"
            job = f" for {incident.jobs[0]}" * (len(incident.jobs) == 1)
            score.untimely.append((incident.kind, f"an alarm{job} was due by {when(latest)}, and {came}"))
        if alarm:
            unused.remove(alarm)
    mails = [each for each in ledger.mails if each.at < WEEK]
    score.alarms, score.messages = sum(each.kind == "failure" for each in mails), len(mails)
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


def _is_false_alarm(mail: Mail, week: Week) -> bool:
    dead = (each for each in week.incidents if each.kind is Kind.DEAD_QUEUE)
    needs_worker = any(each.at <= mail.at <= each.until + _SOON_S for each in dead)
    return mail.kind == "failure" and "start a worker" in mail.body and not needs_worker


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


# --- for people ---


def findings(score: Score) -> Iterator[str]:
    """Yield a line for each fault of the alarms, the holds, the repeats and the reports."""
    yield from (f"{kind}: {expected}" for kind, expected in score.untimely)
    yield from (f"a hold has not protected {job}'s run of {when(due)}" for job, due in score.harmed)
    yield from (f"a repeat has cost {job} its work of {when(due)}" for job, due in score.unworked)
    yield from (f"a false alarm came at {when(each.at)}: {each.title}" for each in score.false_alarms)
    yield from score.accounts.wrong
