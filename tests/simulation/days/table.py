"""The exceptions to the law that nothing is worse with jobguard: one for each row of the manual's table.

An exception decides by what really happened, and only then asks whether the verdict agrees. It covers the
least that its row can mean. It does not hold on a day that has the policy with which its row can be avoided.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tests.simulation.days.day import DAILY, Kind
from tests.simulation.days.differences import PROMPT_S, Difference, Worse, differences, stranded_at
from tests.simulation.days.seen import ORDINARY, RETRY_S, STEP_S, How, Run, Seen, What

_RECOVERS_S = 15.0  # after the store is back, until a beat leads and the workers have their leases
_INSTANT_S = 0.1
_GIVES_UP_S = 20.0  # until a beat and then a worker have stopped waiting for the store
_BEAT_WITHOUT_STORE = (
    "jobguard.beat: jobguard: nothing is planned while the store does not answer",
    "jobguard.beat: jobguard: this beat cannot stand for election",
)


@dataclass(frozen=True)
class Row:
    name: str
    begins: str  # in the manual
    avoided_by: Mapping[str, Any]
    covers: Callable[[Seen, Difference], bool]
    covers_anyway: Callable[[Seen, Difference], bool] = lambda *_: False  # also with that policy

    def names(self, seen: Seen, difference: Difference) -> bool:
        avoided = bool(self.avoided_by) and self.avoided_by.items() <= seen.day.project.policy.items()
        return self.covers_anyway(seen, difference) or (not avoided and self.covers(seen, difference))


def judge(plain: Seen, guarded: Seen) -> tuple[list[tuple[Row, Difference]], list[Difference]]:
    """Return the differences that a row names, and those that break the law."""
    found = [(_row_for(guarded, each), each) for each in differences(plain, guarded)]
    return [(row, each) for row, each in found if row], [each for row, each in found if not row]


def _row_for(seen: Seen, difference: Difference) -> Row | None:
    if difference.run is not None and difference.run.job == ORDINARY:
        return None
    return next((row for row in TABLE if row.names(seen, difference)), None)


def _in_progress(seen: Seen, run: Run) -> Iterator[tuple[float, float]]:
    """Yield the times in which a run is running, or waits for a retry or rerun that is on its way."""
    for body, following in zip(run.bodies, [*run.bodies[1:], None], strict=False):
        end = body.ended
        if body.how == How.KILLED:  # which shows only when its worker's lease expires
            end += seen.day.project.session_ttl + 1
        if following or body.how == How.RETRIED:
            again = following.began if following else _expired_at(seen, run)
            end = max(end, min(again, stranded_at(seen, run, body.ended)))
        yield body.began, end


def _expired_at(seen: Seen, run: Run) -> float:
    """Return when a worker has dropped a retry that expired. It must first store that result."""
    event = seen.day.event
    stored = event.at + event.lasts_s if event.kind is Kind.DATABASE and event.harsh else 0.0
    revoked = [each.at for each in run.all(What.RESULT) if each.text == "REVOKED"]
    return max([run.expires, stored, *(each for each in revoked if each < run.expires + RETRY_S)]) + PROMPT_S


def _joined_a_backlog(seen: Seen, run: Run) -> bool:
    """Whether a worker got the run during a catch-up, or during a run that had waited for one."""
    received = [each.at for each in run.all(What.RECEIVED)]
    return any(
        began <= at + 1 and at <= ended + 1 and (began - each.due > 60 or _joined_a_backlog(seen, each))
        for each in seen.of_job(run.job)
        if each.period < run.period
        for began, ended in _in_progress(seen, each)
        for at in received[:1]
    )


def _overlap(seen: Seen, difference: Difference) -> bool:
    run = difference.run
    if run is None:
        return False
    others = [span for each in seen.of_job(run.job) if each is not run for span in _in_progress(seen, each)]
    if difference.worse is Worse.NOT_DONE and run.verdict == "skipped" and not run.bodies:
        last_seen = max([run.due, *(each.at for each in run.notes if each.at < seen.day.end)])
        return any(began <= last_seen + 1 and run.due <= ended + 1 for began, ended in others)
    if (seen.day.job(run.job).expires or 0) <= max(run.every_s, 60) and not _joined_a_backlog(seen, run):
        return False
    if difference.worse is not Worse.LATER and (difference.worse is not Worse.NOT_DONE or run.verdict):
        return False
    # It queues up: its turn comes after the earlier runs, when no other run of the job is in progress.
    earlier = [each for each in seen.of_job(run.job) if each.period < run.period]
    waited = [each for each in earlier if each.bodies or not each.verdict]
    if not earlier or any(stranded_at(seen, each, each.sent) < each.began for each in waited):
        return False
    if any(not each.bodies and not each.verdict for each in earlier):
        return True
    turn = max((end for each in earlier for _, end in _in_progress(seen, each)), default=run.due)
    free = [
        moment
        for moment in seen.idle_moments(run, turn, run.began)
        if not any(began <= moment <= ended for began, ended in others)
    ]
    return len(free) * STEP_S <= PROMPT_S


def _late(seen: Seen, difference: Difference) -> bool:
    run = difference.run
    if difference.worse is not Worse.NOT_DONE or run is None or run.verdict != "late" or run.bodies:
        return False
    deadline = max(run.sent + max(run.every_s, 60), run.expires if run.expires < math.inf else 0)
    return deadline < seen.day.end and seen.idle_s(run, run.sent, deadline) <= _RECOVERS_S


def _aborted(seen: Seen, difference: Difference) -> bool:
    """Cover a body that was stopped in time for its lease, its ERROR lines, and what becomes of its run."""
    project, event = seen.day.project, seen.day.event
    if event.kind is not Kind.STORE or project.pool != "prefork" or project.remote_control:
        return False
    stopped = [
        (run, body)
        for run in seen.runs.values()
        if run.job != ORDINARY and seen.day.job(run.job).acks_late
        for body in run.ended(How.STOPPED)
        if project.session_ttl / 3 < body.ended - event.at < project.session_ttl
    ]
    if difference.note is not None:
        text = difference.note.text
        return "jobguard stopped it" in text and any(run.notes[0].task_id in text for run, _ in stopped)
    if not any(run is difference.run and len(run.ended(How.STOPPED)) == 1 for run, _ in stopped):
        return False
    return difference.worse in (Worse.STOPPED, Worse.RESULT)


def _store_down(seen: Seen, difference: Difference) -> bool:
    event, run = seen.day.event, difference.run
    if run is None or not _is_in_outage(seen, difference):
        return False
    back = event.at + event.lasts_s + _RECOVERS_S
    if difference.worse is Worse.LATER:
        return seen.idle_s(run, back, run.began) <= PROMPT_S
    if difference.worse is Worse.NOT_DONE and not run.bodies:
        return any(run.due < each.due <= back for each in seen.of_job(run.job))  # which is the latest
    return False


def _store_down_anyway(seen: Seen, difference: Difference) -> bool:
    if not _is_in_outage(seen, difference):
        return False
    if (line := difference.note) is not None:
        return difference.worse is Worse.ERROR and line.text.startswith(_BEAT_WITHOUT_STORE)
    assert difference.run is not None
    assert difference.plain is not None
    waited_s = seen.idle_s(difference.run, difference.plain.began, difference.run.began)
    return difference.worse is Worse.LATER and waited_s <= _GIVES_UP_S


def _is_in_outage(seen: Seen, difference: Difference) -> bool:
    """Whether a line was logged, or plain Celery started a run, while jobguard had no store."""
    event = seen.day.event
    moment = difference.plain.began if difference.plain else difference.note.at if difference.note else 0.0
    return event.kind is Kind.STORE and -1 <= moment - event.at <= event.lasts_s + _RECOVERS_S


def _published_again(seen: Seen, difference: Difference) -> bool:
    run = difference.run
    if difference.worse is not Worse.MESSAGES or run is None:
        return False
    retried, later = run.ended(How.RETRIED), [each.at for each in run.all(What.PUBLISHED)[1:]]
    again = [at for at in later if not any(body.began <= at <= body.ended + 1 for body in retried)]
    return bool(again) and all(_needs_a_message(seen, run, each) for each in again)


def _needs_a_message(seen: Seen, run: Run, moment: float) -> bool:
    """Whether a run's last message may be lost, or is with a worker that cannot start it."""
    event = seen.day.event
    if _met_the_end_of_another(seen, run, moment) or _joined_a_backlog(seen, run):
        return True
    if event.kind is Kind.STORE:
        return 0 <= moment - event.at <= event.lasts_s + _RECOVERS_S
    if event.kind is Kind.DATABASE:  # a retry cannot start until the result before it is stored
        stuck = [each for each in run.ended(How.RETRIED) if 0 <= each.ended - event.at <= event.lasts_s]
        return event.harsh and any(each.ended + RETRY_S < moment for each in stuck)
    last = max(each.at for each in run.all(What.PUBLISHED) if each.at < moment)
    if event.kind is Kind.BROKER:
        return last < event.at + event.lasts_s and event.at < moment
    holders = [each.process for each in run.all(What.RECEIVED) if last < each.at < moment]
    return bool(holders) and holders[-1] not in seen.workers_at(moment)


def _met_the_end_of_another(seen: Seen, run: Run, moment: float) -> bool:
    """Whether a worker has just got the run, in the instant in which an earlier run of its job ended."""
    received = [each.at for each in run.all(What.RECEIVED) if 0 <= moment - each.at <= PROMPT_S]
    earlier = [each for each in seen.of_job(run.job) if each.period < run.period]
    ends = [note.at for each in earlier for note in each.all(What.RESULT)]
    return any(abs(end - at) < _INSTANT_S for end in ends for at in received)


def _expires(seen: Seen, difference: Difference) -> bool:
    run = difference.run
    if difference.worse is not Worse.EXPIRES_SOONER or run is None:
        return False
    return abs(run.expires - run.due - (seen.day.job(run.job).expires or 0)) < 1


def _intervals(seen: Seen, difference: Difference) -> bool:
    """Cover the first and the last period of an interval that Celery's beat has begun to count again."""
    event, run = seen.day.event, difference.run
    if run is None or difference.worse not in (Worse.NOT_DONE, Worse.EXTRA) or run.every_s == DAILY:
        return False
    edited = {job.name for job in {*event.jobs} - {*seen.day.project.jobs} if not job.crontab}
    is_last = run.period + run.every_s > seen.day.end  # Celery's beat would send it after the day's end
    if event.kind is Kind.BROKER:  # which has held up Celery's beat, and so has moved its intervals
        return difference.worse is Worse.EXTRA and is_last and not seen.day.job(run.job).crontab
    if run.job not in edited:
        return False
    if difference.worse is Worse.NOT_DONE:
        return not run.notes and run.period < event.at + PROMPT_S  # it is due on the next multiple instead
    return run.period < event.at + run.every_s + PROMPT_S or is_last


TABLE = (
    Row("overlap", "A run is skipped while the previous one", {"overlap": "allow"}, _overlap),
    Row("late", "A run is dropped, with the verdict `late`", {"start_deadline": 604800}, _late),
    Row("aborted", "A worker that cannot reach the store", {"on_suspect": "continue"}, _aborted),
    Row(
        "store down",
        "While the store is down",
        {"no_quorum": "run-unguarded"},
        _store_down,
        _store_down_anyway,
    ),
    Row("published again", "A run's message is [published again]", {}, _published_again),
    Row("times", "Intervals in `beat_schedule`", {}, lambda *both: _intervals(*both) or _expires(*both)),
)
