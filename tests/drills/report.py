"""Print the result of a drill, and write what happened into its story.txt."""

import time
import traceback
from collections.abc import Iterator
from pathlib import Path

from tests.drills import judge
from tests.drills.play import play
from tests.drills.record import Record


def passes(folder: Path, release: str | None, name: str) -> bool:
    """Play a drill below `folder`, report it, and return whether it has passed."""
    try:
        record = play(name, folder / name, release)
    except Exception:  # noqa: BLE001 - this drill fails, and the others continue
        print(f"{name:<24} FAILED, because it could not be played:\n{traceback.format_exc()}", flush=True)
        return False
    story = [f"{at - record.lasting.began:5.0f} s  {event}\n" for at, event in sorted(_events(record))]
    (folder / name / "story.txt").write_text("".join(story))
    alarm = judge.first_alarm(record)
    told = f"after {alarm.at - record.lasting.began:3.0f} s: {alarm.title}" if alarm else "no alarm"
    lines = [f"{name:<24} {len(judge.messages_of(record, record.lasting))} messages, {told}"]
    if judge.brief_fault_cost_a_run(record):
        lines.append(f"the brief fault cost a run, and sent {len(judge.messages_of(record, record.brief))}")
    failures = [f"FAILED: {violation}" for violation in judge.violations(record)]
    print("\n  ".join([*lines, *failures]), flush=True)
    return not failures


def _events(record: Record) -> Iterator[tuple[float, str]]:
    for span in (record.brief, record.lasting):
        yield span.began, f"FAULT at {time.strftime('%X', time.localtime(span.began))}"
        yield span.repaired, "REPAIR"
    for run in record.successes:
        yield run.at, f"{run.job} succeeded, {run.at - run.planned:.0f} s after it was due"
    for at in record.heartbeats:
        yield at, "heartbeat"
    for message in record.messages:
        yield message.at, f"message ({message.type}): {message.title}"
    for look in record.looks:
        yield look.at, f"alerts {look.alerts}, status {look.exit_code}: {' '.join(look.text.split())}"
