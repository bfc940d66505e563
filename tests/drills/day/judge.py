"""Judge a day without faults: people get only the messages that they need, and each run starts once."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from tests.drills.record import JOBS, PERIOD_S, Entry, Look, Message

PATIENT_JOB = JOBS[1]
"""Its policy drops no run. The other jobs have the default, which drops a run when the next one is due."""

ABOUT_THE_FAILURE = [f"{JOBS[0]} failed", f"Recovered: {JOBS[0]} failed"]


@dataclass(frozen=True)
class PlayedAct:
    """If it `delays_runs`, they may wait for longer than their period."""

    name: str
    began: float
    ended: float
    delays_runs: bool = False
    fails_a_job: bool = False


@dataclass(frozen=True)
class Diary:
    """What the team has seen until the day `ended`.

    `mails` has the subjects in its mailbox. `looks` has one for each act, with all alerts since it began.
    """

    acts: list[PlayedAct]
    ended: float
    starts: list[Entry]
    successes: list[Entry]
    messages: list[Message]
    mails: list[str]
    looks: list[Look]


def complaints(diary: Diary) -> Iterator[str]:
    needed = ABOUT_THE_FAILURE if any(act.fails_a_job for act in diary.acts) else []
    yield from _messages("chat", [message.title for message in diary.messages], needed)
    yield from _messages("mailbox", diary.mails, needed)
    for act, look in zip(diary.acts, diary.looks, strict=True):
        if look.exit_code:
            yield f"status failed after {act.name}"
        for alert in look.alerts:
            if not _explains(act, alert):
                yield f"Prometheus fired {alert} in or after {act.name}"
    for (job, _, _), count in Counter(
        (start.job, start.planned, start.argument) for start in diary.starts
    ).items():
        if count > 1:
            yield f"a run of {job} started {count} times"
    for job in JOBS:
        for planned in _lost(diary, job):
            yield f"{job} lost the run that was due after {planned - diary.acts[0].began:.0f} s"


def _explains(act: PlayedAct, alert: str) -> bool:
    """Prometheus has a rule for each failed run, and a warning for each dropped one."""
    if alert == "JobguardJobFailed (critical)":
        return act.fails_a_job
    # Until 1.2.0, the warning had the second name.
    return act.delays_runs and alert in ("JobguardJobLate (warning)", "JobguardJobDidNotRun (warning)")


def _messages(receiver: str, titles: list[str], needed: list[str]) -> Iterator[str]:
    for title in (Counter(titles) - Counter(needed)).elements():
        yield f"the {receiver} got the needless message {title!r}"
    for title in Counter(needed) - Counter(titles):
        yield f"the {receiver} did not get {title!r}"


def _lost(diary: Diary, job: str) -> list[int]:
    # The other job fails once on purpose, so only its starts count.
    ledger = diary.successes if job == PATIENT_JOB else diary.starts
    done = {round(run.planned) for run in ledger if run.job == job}
    due = range(min(done), round(diary.ended) - PERIOD_S, PERIOD_S)
    return [planned for planned in due if planned not in done and not _may_drop(diary, job, planned)]


def _may_drop(diary: Diary, job: str, planned: float) -> bool:
    deadline = planned + PERIOD_S
    is_delayed = any(act.delays_runs and act.began < deadline and planned < act.ended for act in diary.acts)
    return is_delayed and job != PATIENT_JOB
