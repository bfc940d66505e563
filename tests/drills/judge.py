"""Judge a drill by the promise: when jobs stop, a person is told, and otherwise left alone.

Invariant: the judge knows neither the fault, nor jobguard's kinds of problem.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise

from tests.drills.record import (
    JOBS,
    LONG,
    PER_TENANT,
    PERIOD_S,
    TENANTS,
    Due,
    Harm,
    Look,
    Message,
    Record,
    Span,
)

TOLD_WITHIN_S = 180
MESSAGES_MAX = 5
# A job or a heartbeat has stopped if it has been absent for this long.
SILENCE_S = 120
# No row's fault destroys stored data, so no alarm has a reason to advise one of these.
_LOSES_DATA = re.compile(r"--force-new-cluster|store restore|member remove|FLUSH(ALL|DB)|DROP SCHEMA|rm -")
_DROPPED = re.compile(rf"{PER_TENANT}: [^.]* dropped")


def violations(record: Record) -> Iterator[str]:
    yield from _brief_fault(record)
    yield from _lasting_fault(record)
    yield from _repair(record)
    yield from _long_job(record)
    yield from _tenants(record)
    starts = Counter((start.job, start.planned, start.argument) for start in record.starts)
    for (job, _, _), count in starts.items():
        # The long job asks for reruns, and Celery's retries may double the messages that have no claim.
        if count > 1 and job not in (LONG, PER_TENANT):
            yield f"a run of {job} started {count} times"
    for span in record.spans:
        if (count := len(messages_of(record, span))) > MESSAGES_MAX:
            yield f"one fault sent {count} messages"
    for message in record.messages:
        if command := _LOSES_DATA.search(message.text):
            yield f"{message.title!r} advises a command that loses data: {command[0]}"


def _long_job(record: Record) -> Iterator[str]:
    steps = [step for step in record.successes if step.job == LONG]
    is_same_attempt = sum(start.job == LONG for start in record.starts) == 1
    if record.harms_no_task and not (is_same_attempt and steps[-1].at > record.lasting.ended - PERIOD_S):
        yield "a healthy task was stopped while nothing could replace it"


def _tenants(record: Record) -> Iterator[str]:
    rounds: dict[float, set[str]] = defaultdict(set)
    for run in record.successes:
        if run.job == PER_TENANT:
            rounds[run.planned].add(run.argument)
    complete = [sent_at for sent_at, tenants in rounds.items() if tenants == {*TENANTS}]
    for sent_at, tenants in rounds.items():
        is_under_way = sent_at > record.lasting.ended - 2 * PERIOD_S
        made_up_at = min((later for later in complete if later >= sent_at), default=float("inf"))
        looks = [look for look in record.looks if sent_at + 2 * PERIOD_S < look.at < made_up_at]
        was_reported = any(message.is_alarm and sent_at < message.at for message in record.messages)
        # The first tenant's message is the run. Like any run, it is dropped at its deadline without an alarm.
        if tenants == {*TENANTS[1:]}:
            was_reported |= any(look.at > sent_at and _DROPPED.search(look.text) for look in record.looks)
        has_passed = any(look.exit_code == 0 for look in looks) or not was_reported
        if sent_at not in complete and has_passed and not is_under_way:
            yield f"{len(TENANTS) - len(tenants)} tenants were left out while status passed"


def _brief_fault(record: Record) -> Iterator[str]:
    if record.brief and not brief_fault_cost_a_run(record):
        for message in messages_of(record, record.brief):
            yield f"the brief fault cost no run, but sent {message.title!r}"


def _lasting_fault(record: Record) -> Iterator[str]:
    fault = record.lasting
    have_stopped = not _all_succeed(record, fault.repaired - SILENCE_S, fault.repaired)
    if have_stopped != (record.harm is Harm.JOBS_STOP):
        yield f"the ledger does not show that {record.harm.value}"
    if have_stopped:
        yield from _telling(record)
        yield from _monitors(_looks_once_known(record))
    elif record.harm is Harm.AT_RISK:
        yield from _telling(record)
        if any("All is well" in look.text for look in _looks_once_known(record)):
            yield 'status said "All is well" although a person must act'
    else:
        for message in messages_of(record, fault):
            yield f"the fault did no harm, but sent {message.title!r}"


def _telling(record: Record) -> Iterator[str]:
    fault = record.lasting
    if record.has_sender:
        alarm = first_alarm(record)
        if alarm is None or alarm.at - fault.began > TOLD_WITHIN_S:
            yield f"no alarm came within {TOLD_WITHIN_S} s"
    elif any(fault.began + TOLD_WITHIN_S - SILENCE_S < at < fault.repaired for at in record.heartbeats):
        yield "the heartbeat did not stop"
    if record.due is Due.NOTHING and any(
        fault.began + TOLD_WITHIN_S < at < fault.repaired for at in record.heartbeats
    ):
        yield "the heartbeat did not stop while no run was due"
    for message in messages_of(record, fault):
        if message.is_all_clear and message.at < fault.repaired:
            yield f"{message.title!r} came before the repair"


def _monitors(looks: list[Look]) -> Iterator[str]:
    if any(look.exit_code == 0 for look in looks):
        yield "status passed while jobs had stopped"
    if not looks[-1].alerts:
        yield "Prometheus fired no alert"
    if len(looks[-1].alerts) > 1:
        yield f"Prometheus fired several rules for one fault: {', '.join(looks[-1].alerts)}"


def _repair(record: Record) -> Iterator[str]:
    fault = record.lasting
    since = fault.repaired if record.due in (Due.NIGHTLY, Due.LONG) else fault.ended - 2 * PERIOD_S
    if not _all_succeed(record, since, fault.ended):
        yield "jobs did not resume"
    if not any(at > fault.repaired for at in record.heartbeats):
        yield "the heartbeat did not resume"
    if has_open_alarm(messages_of(record, fault)):
        yield "no Recovered came after the last alarm"
    if record.looks[-1].exit_code:
        yield "status still failed after the repair"


def has_open_alarm(messages: list[Message]) -> bool:
    news = [message for message in messages if message.is_alarm or message.is_all_clear]
    return bool(news) and news[-1].is_alarm


def first_alarm(record: Record) -> Message | None:
    alarms = (message for message in messages_of(record, record.lasting) if message.is_alarm)
    return next((alarm for alarm in alarms if alarm.at < record.lasting.repaired), None)


def messages_of(record: Record, span: Span) -> list[Message]:
    return [message for message in record.messages if span.began <= message.at < span.ended]


def brief_fault_cost_a_run(record: Record) -> bool:
    span = record.brief
    if span is None or record.due is not Due.FREQUENT_JOBS:
        return False
    for job in JOBS:
        planned = [run.planned for run in record.successes if run.job == job]
        times = sorted(at for at in (span.began, *planned, span.ended) if span.began <= at <= span.ended)
        # The fault begins just before a run is due, so a lost first run leaves such a gap, too.
        if any(later - earlier > PERIOD_S + 1 for earlier, later in pairwise(times)):
            return True
    return False


def _looks_once_known(record: Record) -> list[Look]:
    """Return the looks from the alarm until the repair. If the alarm is late, begin when it was due."""
    known = record.lasting.began + TOLD_WITHIN_S
    if alarm := first_alarm(record):
        known = min(known, alarm.at)
    return [look for look in record.looks if known <= look.at < record.lasting.repaired]


def _all_succeed(record: Record, since: float, until: float) -> bool:
    return {run.job for run in record.successes if since <= run.at < until} >= {*record.due.value}
