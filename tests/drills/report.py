"""Print the result of a drill, and write what happened into its story.txt."""

import time
import traceback
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.drills import judge
from tests.drills.day.judge import Diary, complaints
from tests.drills.day.play import DAYS, play_day
from tests.drills.play import play
from tests.drills.record import BY_HAND, LONG, PER_TENANT, UNSCHEDULED, Record
from tests.drills.site import Build

Event = tuple[float, str]


@dataclass(frozen=True)
class _Result:
    """The story counts its seconds from `began`."""

    summary: list[str]
    failures: list[str]
    events: list[Event]
    began: float


def passes(folder: Path, build: Build, name: str) -> bool:
    """Play a drill below `folder`, report it, and return whether it has passed."""
    try:
        if name in DAYS:
            result = _of_day(play_day(name, folder / name, build))
        else:
            result = _of_fault(play(name, folder / name, build))
    except Exception:  # noqa: BLE001 - this drill fails, and the others continue
        print(f"{name:<33} FAILED, because it could not be played:\n{traceback.format_exc()}", flush=True)
        return False
    story = [f"{at - result.began:5.0f} s  {event}\n" for at, event in sorted(result.events)]
    (folder / name / "story.txt").write_text("".join(story))
    lines = [*result.summary, *(f"FAILED: {failure}" for failure in result.failures)]
    print(f"{name:<33} " + "\n  ".join(lines), flush=True)
    return not result.failures


def _of_fault(record: Record) -> _Result:
    alarm = judge.first_alarm(record)
    told = f"after {alarm.at - record.lasting.began:3.0f} s: {alarm.title}" if alarm else "no alarm"
    summary = [f"{len(judge.messages_of(record, record.lasting))} messages, {told}"]
    if record.brief and judge.brief_fault_cost_a_run(record):
        summary.append(f"the brief fault cost a run, and sent {len(judge.messages_of(record, record.brief))}")
    events = [*_events(record), *((at, "heartbeat") for at in record.heartbeats)]
    for span in record.spans:
        events += [(span.began, f"FAULT at {_clock(span.began)}"), (span.repaired, "REPAIR")]
    return _Result(summary, [*judge.violations(record)], events, record.lasting.began)


def _of_day(diary: Diary) -> _Result:
    runs = sum(start.job != BY_HAND for start in diary.starts)
    summary = [f"{len(diary.messages)} messages, {runs} runs", *(message.title for message in diary.messages)]
    events = [*_events(diary)]
    for act in diary.acts:
        events += [(act.began, f"ACT {act.name} at {_clock(act.began)}"), (act.ended, "REST")]
    return _Result(summary, [*complaints(diary)], events, diary.acts[0].began)


def _events(record: Record | Diary) -> Iterator[Event]:
    for run in record.successes:
        if run.job not in (LONG, PER_TENANT, UNSCHEDULED):
            yield run.at, f"{run.job} succeeded, {run.at - run.planned:.0f} s after it was due"
    for start in record.starts:
        if start.job == LONG:
            yield start.at, f"{LONG} started"
    for sent_at, count in Counter(run.planned for run in record.successes if run.job == PER_TENANT).items():
        yield sent_at, f"{PER_TENANT} were sent, and {count} succeeded"
    for message in record.messages:
        yield message.at, f"message ({message.type}): {message.title}: {' '.join(message.text.split())}"
    for look in record.looks:
        yield look.at, f"alerts {look.alerts}, status {look.exit_code}: {' '.join(look.text.split())}"


def _clock(at: float) -> str:
    return time.strftime("%X", time.localtime(at))
