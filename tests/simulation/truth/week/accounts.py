"""Compare each daily report with the tasks' own ledger, run for run.

A day ends at 09:00. A job with undone work must have a line, and each line must have the ledger's counts. A
job whose day was harmless must have none. If the ledger cannot tell on which side of 09:00 a run was given
up, that run may be in either report, but only in one.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from tests.simulation.truth.week import reading
from tests.simulation.truth.week.ledger import Ended, Ledger, Mail, Outcome, when
from tests.simulation.truth.week.team import DAY, HOUR, Job, Run, Week

REPORT_AT = 9 * HOUR


@dataclass
class Comparison:
    wrong: list[str] = field(default_factory=list)
    reports: int = 0
    runs: int = 0


def compare(week: Week, ledger: Ledger) -> Comparison:
    found, by_job = Comparison(), defaultdict[str, list[Ended]](list)
    for run in ledger.ended(week):
        by_job[run.job].append(run)
    ends = range(REPORT_AT, int(week.end) - HOUR, DAY)
    daily = [each for each in ledger.mails if "Daily report" in each.title]
    reports = {end: [each for each in daily if end <= each.at < end + DAY] for end in ends}
    found.wrong += [f"two reports came after {when(end)}" for end, each in reports.items() if each[1:]]
    found.reports = sum(map(len, reports.values()))
    for job in week.jobs:
        earlier = Counter[Outcome]()
        for end, mails in reports.items():
            sure, unsure = _day(job, by_job[job.name], week, ledger, end, mails[0].at if mails else end)
            problems, earlier = _compare(job, mails[0] if mails else None, sure, unsure, earlier)
            found.wrong += (f"the report of {when(end)} {each}" for each in problems)
            found.runs += sure.total() if mails and reading.names(mails[0].body, job.name) else 0
    return found


def _day(
    job: Job, runs: Sequence[Ended], week: Week, ledger: Ledger, end: float, sent: float
) -> tuple[Counter[Outcome], Counter[Outcome]]:
    """Count the runs that have ended in a day, and those that may have ended only after its `end`."""
    start, sure, unsure = end - DAY, Counter[Outcome](), Counter[Outcome]()
    past = (due + fate.work_s for (name, due), fate in week.past.items() if name == job.name)
    sure[Outcome.DONE] += sum(start <= each < end for each in past)
    for run in runs:
        repeat = ledger.repeats.get(Run(run.job, run.due))
        is_made_up = repeat and repeat.outcome is Outcome.DONE
        if repeat and is_made_up and start <= repeat.at < end:
            sure[Outcome.DONE] += 1
        if start <= run.earliest < end and not (repeat and is_made_up and repeat.at < sent):
            (sure if run.latest < end else unsure)[run.outcome] += 1
    return sure, unsure


def _compare(
    job: Job, report: Mail | None, sure: Counter[Outcome], unsure: Counter[Outcome], earlier: Counter[Outcome]
) -> tuple[list[str], Counter[Outcome]]:
    """Return what is wrong with a job's line, and the runs that the next report must have."""
    sure = sure + earlier
    if report and (line := reading.account(report, job.name)):
        due, counts = line
        return list(_differences(job, due, counts, sure, unsure)), (sure + unsure - counts) & unsure
    undone = sure.total() - sure[Outcome.DONE]
    if report and (count := reading.undone_in_short(report, job.name)) is not None:
        is_right = undone <= count <= undone + unsure.total()
        return [f"has {count} undone runs of {job.name}, not {undone}"] * (
            not is_right
        ), unsure if count == undone else Counter()
    return [f"lacks {job.name}: {_words(sure)}"] * _is_harmful(job, sure), unsure


def _differences(
    job: Job, due: int, counts: Counter[Outcome], sure: Counter[Outcome], unsure: Counter[Outcome]
) -> Iterator[str]:
    if due != counts.total():
        yield f"does not add up for {job.name}"
    if not sure <= counts <= sure + unsure:
        yield f"says of {job.name} {_words(counts)}, and the ledger {_words(sure)}"
    elif not _is_harmful(job, counts) and not counts[Outcome.OVERLAPPED]:
        yield f"has {job.name}, whose day was harmless"


def _is_harmful(job: Job, counts: Counter[Outcome]) -> bool:
    harmless = Outcome.DONE, Outcome.OVERLAPPED, *[Outcome.HELD] * (job.every_s <= 3 * HOUR)
    return any(count for outcome, count in counts.items() if outcome not in harmless)


def _words(counts: Counter[Outcome]) -> str:
    return ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items()) if count)
