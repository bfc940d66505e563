"""Find what is worse in the play with jobguard than in the play with plain Celery.

The two plays do not take the same course: runs that are due together may be sent in another order, and may
meet another worker. So waiting counts only while a process was free, and a body that the event itself has
struck is not compared.
"""

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from itertools import islice

from tests.simulation.days.day import DAILY, Kind
from tests.simulation.days.seen import RETRY_S, STEP_S, How, Note, Run, Seen, What, moments

PROMPT_S = 5.0
"""A run is not later if it has waited for no longer than this."""
_RESENT_S = 50.0
_UNATTENDED_S = 30.0  # after so long without any worker, an alarm is due


class Worse(StrEnum):
    NOT_DONE = "its work was not done"
    DONE_TWICE = "its work was done more often"
    STOPPED = "its body was stopped"
    LATER = "it started later"
    EXTRA = "plain Celery has no such run"
    EXPIRES_SOONER = "its message expires sooner"
    MESSAGES = "it has more messages"
    PRERUN = "task_prerun was sent without a body"
    RESULT = "its result is another"
    ERROR = "an ERROR line"
    ALARM = "a needless alarm"


@dataclass(frozen=True)
class Difference:
    """Something that is worse. It is about a run, which both plays have, or else about a note."""

    worse: Worse
    run: Run | None = None
    plain: Run | None = None
    note: Note | None = None

    def __str__(self) -> str:
        if self.note is not None:
            note = self.note
            return f"{self.worse} at {note.at:.0f} s, {note.job or note.process}: {note.text}"
        assert self.run is not None
        return f"{self.run}: {self.worse}" + (f" (verdict: {self.run.verdict})" if self.run.verdict else "")


def differences(plain: Seen, guarded: Seen) -> Iterator[Difference]:
    for key in plain.runs | guarded.runs:
        either = plain.runs.get(key) or guarded.runs[key]
        before, run = plain.run_like(either), guarded.run_like(either)
        for worse in _of_run(guarded, run, before):
            if worse is not Worse.EXTRA or not _is_held_back(plain, run):
                yield Difference(worse, run, before)
    known = {_wording(each) for each in plain.all(What.ERROR)}
    for note in guarded.all(What.ERROR):
        if _wording(note) not in known and not _tells_of_the_event(guarded, note):
            yield Difference(Worse.ERROR, note=note)
    for note in guarded.all(What.ALARM):
        if not _has_a_reason(guarded, note):
            yield Difference(Worse.ALARM, note=note)


def _of_run(seen: Seen, run: Run, plain: Run) -> Iterator[Worse]:
    if len(run.ended(How.RETURNED)) > max(len(plain.ended(How.RETURNED)), 1):
        yield Worse.DONE_TWICE
    if run.ended(How.STOPPED):
        yield Worse.STOPPED
    if not plain.notes and run.due < seen.day.end - PROMPT_S and not _had_no_broker(seen, run.due):
        yield Worse.EXTRA
    if _without_body(run, What.PRERUN) > _without_body(plain, What.PRERUN):
        yield Worse.PRERUN
    if plain.notes and run.expires - run.sent < plain.expires - plain.sent - 1:
        yield Worse.EXPIRES_SOONER
    if _had_no_broker(seen, run.sent):
        return
    if not plain.bodies and not _waits(seen, plain):
        return  # plain Celery has lost this run, so whatever jobguard does for it is better
    if any(_without_body(run, what) > max(_without_body(plain, what), not run.bodies) for what in _MESSAGES):
        yield Worse.MESSAGES
    if not plain.bodies:
        return
    is_later = seen.idle_s(run, plain.began, run.began) > PROMPT_S or (
        plain.sent + PROMPT_S < run.sent < math.inf
    )
    if run.bodies and is_later:
        yield Worse.LATER
    if run.ended(How.RETURNED):
        if plain.result == "SUCCESS" != run.result and run.bodies[-1].ended < seen.day.end - PROMPT_S:
            yield Worse.RESULT
    elif plain.ended(How.RETURNED) and not _was_unlucky(seen, run, is_later=is_later):
        yield Worse.NOT_DONE


_MESSAGES = (What.PUBLISHED, What.QUEUED)


def _without_body(run: Run, what: What) -> int:
    """Count the notes that no body stands for. The message of a retry is that of the next body."""
    retry_waits = what in _MESSAGES and bool(run.bodies) and run.bodies[-1].how == How.RETRIED
    return len(run.all(what)) - len(run.bodies) - retry_waits


def _waits(seen: Seen, plain: Run) -> bool:
    """Whether a run that plain Celery has not started is only waiting behind other messages."""
    return bool(plain.notes) and seen.day.event.kind in (Kind.BUSY_QUEUE, Kind.OVERLOAD, Kind.NO_WORKERS)


def _had_no_broker(seen: Seen, moment: float) -> bool:
    """Whether the broker was down. Celery's beat loses a run that is due then."""
    event = seen.day.event
    return event.kind is Kind.BROKER and event.at <= moment <= event.at + event.lasts_s


def _is_held_back(plain: Seen, run: Run) -> bool:
    """Whether a crontab is due at this run's time, and Celery's beat would send it only after the day's end.

    If that beat had to wait for the broker, it looks at the entry again a whole period after the message.
    """
    if run.every_s == DAILY or not plain.day.job(run.job).crontab or abs(run.due - run.period) > STEP_S:
        return False
    return any(
        each.period == run.period - run.every_s
        and _had_no_broker(plain, each.period)
        and each.sent + run.every_s > plain.day.end - PROMPT_S
        for each in plain.of_job(run.job)
    )


def _was_unlucky(seen: Seen, run: Run, *, is_later: bool) -> bool:
    """Whether the run's work was not done for a reason that plain Celery escaped by chance."""
    if run.bodies:
        last = run.bodies[-1]
        if last.how == How.RETRIED:
            return run.expires < seen.day.end or stranded_at(seen, run, last.ended) > seen.day.end
        return last.how != How.STOPPED
    if run.verdict == "expired":
        return bool(run.notes) and seen.idle_s(run, run.sent, run.expires) <= PROMPT_S
    return not run.verdict and not is_later  # the day has ended before its turn


def stranded_at(seen: Seen, run: Run, sent: float) -> float:
    """Return when a message has waited for longer than a retry's countdown and one resending take."""
    return next(islice(seen.idle_moments(run, sent, math.inf), int(_RESENT_S / STEP_S), None), math.inf)


def _wording(line: Note) -> str:
    """Return an ERROR line without its ids, names and numbers."""
    return re.sub(r"\S+\[\S+\]|[\d.]+", "", line.text.partition("\n")[0])[:70]


def _tells_of_the_event(seen: Seen, line: Note) -> bool:
    """Whether plain Celery also logs such a line, if one of its runs meets the event at that moment."""
    event = seen.day.event
    if event.kind is Kind.BROKER and event.at <= line.at <= event.at + event.lasts_s + PROMPT_S:
        return "the broker cannot be reached" in line.text
    return event.kind is Kind.DATABASE and "raised unexpected: DatabaseDown" in line.text


def _has_a_reason(seen: Seen, alarm: Note) -> bool:
    """Whether work of the alarm's job was lost, has waited too long, or had no worker or no broker."""
    job, event = seen.day.job(alarm.job), seen.day.event
    verdicts = [each for each in seen.all(What.VERDICT) if each.job == job.name and each.due < alarm.at]
    runs = [each for each in seen.of_job(job.name) if each.due < alarm.at]
    done = {round(each.due) for each in runs if each.ended(How.RETURNED)}
    if any(each.text != "skipped" and round(each.due) not in done for each in verdicts):
        return True
    if event.kind is Kind.BROKER and alarm.at > event.at + _UNATTENDED_S:
        return True
    if any(_lost_its_retry(seen, each, alarm.at) for each in runs):
        return True
    if any(each.expires < alarm.at < each.began + 2 * PROMPT_S for each in runs if each.began > each.expires):
        return True
    if (job.expires and job.every_s > 3600) or "start_deadline" in seen.day.project.policy:
        return False  # the job says how long it may wait
    unattended = [each for each in moments(0, alarm.at) if not seen.workers_at(each)]
    return bool(unattended) and unattended[-1] - event.at >= _UNATTENDED_S


def _lost_its_retry(seen: Seen, run: Run, moment: float) -> bool:
    """Whether a run's retry is overdue, because the deploy has killed the worker that held its message."""
    last = [each for each in run.bodies if each.began < moment][-1:]
    if not last or last[0].how != How.RETRIED or moment < last[0].ended + RETRY_S:
        return False
    holders = [each.process for each in run.all(What.RECEIVED) if last[0].began <= each.at < moment][-1:]
    return any(each.process in holders and each.at < moment for each in seen.all(What.KILLED))
