"""Read a message as a person would: which jobs it names, and which of their runs it accounts for.

This knows ordinary words for what can happen to a run, and none of jobguard's sentences.
"""

import re
from datetime import UTC
from functools import cache

from tests.simulation.truth.week.ledger import Mail, Outcome, Undone
from tests.simulation.truth.week.team import BY_NAME, moment

_WORDS = {
    Outcome.FAILED: "fail|bad run|not succeed",
    Outcome.LOST: "lost",
    Outcome.MISSED: "miss|did not run",
    Outcome.DROPPED: r"dropped|\blate\b|replaced|did not run",
    Outcome.PAUSED: "pause",
    Outcome.HELD: r"\bhold\b|\bheld\b",
}
_ANY_JOB = re.compile("|".join(BY_NAME))
_NUMBER = r"(?<![\w:.,-])(\d[\d,]*|an?|one)"
_RUNS = re.compile(
    rf"{_NUMBER}(?: of (?:its |the )?(?:last )?[\d,]+)? (?!sub)(?:[a-z]+ )?(?:runs?|times)\b"
    rf"|{_NUMBER}(?: of [\d,]+)? (?:w(?:as|ere) )?(?:failed|lost|missed|dropped|skipped)\b"
    rf"|{_NUMBER} of [\d,]+ subtasks",
    re.IGNORECASE,
)


def text_of(mail: Mail) -> str:
    return f"{mail.title}\n{mail.body}"


def names(text: str, job: str) -> bool:
    return job in text and bool(re.search(rf"(?<![\w-]){job}(?![\w-])", text))


@cache
def about(mail: Mail, job: str) -> str:
    """Return an alarm without the lines about other jobs, or a report's lines about this job."""
    if not names(text_of(mail), job):
        return ""
    if mail.kind != "info":
        lines = text_of(mail).splitlines()
        return "\n".join(each for each in lines if names(each, job) or not _ANY_JOB.search(each))
    found, heading = [], ""
    for line in mail.body.splitlines():
        if names(line, job):
            found.append(f"{heading} {line}")
        elif line.endswith(":") or not line:
            heading = line
    return "\n".join(found)


def tells_of(text: str, outcome: Outcome) -> bool:
    return bool(re.search(_WORDS[outcome], text, re.IGNORECASE))


def has_time_of(text: str, run: Undone) -> bool:
    """Whether a text has the minute in which a run was due or failed, in the team's zone or in UTC."""
    times = (run.due, run.end) if run.outcome in (Outcome.FAILED, Outcome.LOST) else (run.due,)
    clocks = (f"{each:%H:%M}" for at in times for each in (moment(at), moment(at).astimezone(UTC)))
    return bool(re.search(rf"(?<![\d:])({'|'.join(clocks)})", text))


def count_in(text: str, outcome: Outcome) -> int:
    """Return how many runs with this outcome a text counts. It may repeat a count, so the largest holds."""
    clauses = (each for each in re.split(r"\n|; |\. |, (?:and )?(?=\d+ )", text) if tells_of(each, outcome))
    found = (each for clause in clauses for each in _RUNS.finditer(clause))
    return max((1 if each[3] else _number(each[1] or each[2]) for each in found), default=0)


def _number(word: str) -> int:
    return int(word.replace(",", "")) if word[0].isdigit() else 1
