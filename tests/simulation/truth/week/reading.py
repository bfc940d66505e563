"""Read a message as a person would: which jobs it names, and what it says of their runs.

This knows ordinary words for what can happen to a run, and none of jobguard's sentences.
"""

import re
from collections import Counter

from tests.simulation.truth.week.ledger import Mail, Outcome

_WORDS = {
    Outcome.SUBTASKS: "subtasks",
    Outcome.FAILED: "fail",
    Outcome.LOST: "lost",
    Outcome.MISSED: "miss",
    Outcome.DROPPED: "dropped",
    Outcome.PAUSED: "pause",
    Outcome.HELD: "hold",
    Outcome.STOPPED: "stopped",
    Outcome.OVERLAPPED: "another run",
}


def text_of(mail: Mail) -> str:
    return f"{mail.title}\n{mail.body}"


def names(text: str, job: str) -> bool:
    return job in text and bool(re.search(rf"(?<![\w-]){job}(?![\w-])", text))


def account(report: Mail, job: str) -> tuple[int, Counter[Outcome]] | None:
    """Return how many runs of a job were due by its line in a report, and how many have each outcome."""
    for line in report.body.replace(",", "").splitlines():
        if found := re.match(rf"{job}\b[^:]*: (\d+) of (\d+) runs? succeeded(.*)", line):
            counts = Counter({Outcome.DONE: int(found[1])})
            for number, words in re.findall(r"; (\d+) ([^;(]*)", found[3]):
                counts[next(each for each, word in _WORDS.items() if word in words)] += int(number)
            return int(found[2]), counts
    return None


def undone_in_short(report: Mail, job: str) -> int | None:
    """Return the number behind a job's name, if a long report has only that."""
    found = re.search(rf"(?<![\w-]){job} \((\d+)\)", report.body.replace(",", ""))
    return int(found[1]) if found else None
