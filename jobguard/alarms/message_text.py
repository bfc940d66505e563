"""Word the messages for people.

Invariant: names, errors and descriptions stay text. Many services read Markdown, HTML or mentions even in a
plain message, and Apprise escapes these only for some. So everything but our links passes through `plain`.
"""

import re
import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Literal
from urllib.parse import quote, urlsplit

from jobguard.alarms.causes import Problem, Recovery
from jobguard.observe.duration_text import duration
from jobguard.observe.facts.schedules import job_id
from jobguard.observe.health.job_health import JobHealth
from jobguard.runs.records.alarm import JOBS_KEPT, Message

_TITLE_MAX, _LINE_MAX = 200, 500
_JOBS_NAMED, _OTHERS_NAMED = 12, 3

_INVISIBLE = "\N{ZERO WIDTH SPACE}"
_LOOK_ALIKES = str.maketrans(
    {
        "<": "\N{SINGLE LEFT-POINTING ANGLE QUOTATION MARK}",
        ">": "\N{SINGLE RIGHT-POINTING ANGLE QUOTATION MARK}",
        "*": "\N{ASTERISK OPERATOR}",
        "~": "\N{TILDE OPERATOR}",
        "|": "\N{BROKEN BAR}",
        "`": "'",
    }
)
_EMPHASIS = re.compile(r"(?<![^\W_])_|_(?![^\W_])")  # an underscore within a word is no markup
_BREAK_AFTER = re.compile(r"@|&(?=#?\w+;)|\](?=[(\[:])")  # mentions, entities, links


def plain(text: str, most: int = _LINE_MAX) -> str:
    """Return one line that looks like `text`, and that no service reads as markup or as a mention."""
    line = " ".join("".join(each if each.isprintable() else " " for each in text).split())
    line = line if len(line) <= most else f"{line[: most - 1]}…"
    line = _EMPHASIS.sub("\N{MODIFIER LETTER LOW MACRON}", line.translate(_LOOK_ALIKES))
    return _BREAK_AFTER.sub(rf"\g<0>{_INVISIBLE}", line)


def link(ui_url: str | None, job: str = "", run_id: str = "") -> str:
    """Return the address of a run's page, or else of the job's, or else of the first page."""
    if not ui_url:
        return ""
    page = f"runs/{run_id}" if run_id else f"schedules/{job_id(job)}" if job else ""
    return f"{ui_url.rstrip('/')}/{page}"


@dataclass(frozen=True, slots=True)
class Writer:
    """Words the messages of one namespace."""

    namespace: str
    ui_url: str | None

    def message(self, report: Problem | Recovery, jobs: Mapping[str, JobHealth], now: datetime) -> Message:
        if isinstance(report, Recovery):
            title = f"Recovered: {report.alarm.headline}"
            return self._message(report.alarm.cause, "success", title, self._recovery(report, jobs, now), now)
        concern = report.concern
        title = f"Still: {concern.headline}" if report.again else concern.headline
        return self._message(concern.cause, "failure", title, self._problem(report, jobs), now)

    def about_store(self, host: str, error: str, now: datetime) -> Message:
        if not error:
            lines = [f"The store is reachable again from {plain(host)}."]
            return self._message("store", "success", f"Recovered: {host} can use the store", lines, now)
        lines = [
            "If the store is down, no job starts, and no other alarm is sent.",
            f"Error: {plain(error)}",
            "What to do: jobguard cluster status",
        ]
        return self._message("store", "failure", f"{host} cannot use the store", lines, now)

    def test(self, by: str, now: datetime) -> Message:
        lines = [f"This is a test from {plain(by)}. Alarms will arrive like this.", *self._link("Web UI")]
        return self._message("test", "info", "Test message", lines, now)

    def _message(
        self,
        subject: str,
        kind: Literal["failure", "success", "info"],
        title: str,
        lines: Iterable[str],
        now: datetime,
    ) -> Message:
        sender = "jobguard" if self.namespace == "default" else f"jobguard ({plain(self.namespace, 40)})"
        title, body = f"{sender}: {plain(title, _TITLE_MAX - len(sender))}", "\n".join(lines)
        return Message(id=secrets.token_hex(16), at=now, subject=subject, kind=kind, title=title, body=body)

    def _problem(self, report: Problem, jobs: Mapping[str, JobHealth]) -> Iterator[str]:
        """Yield the lines, those with links early, because some services cut a long message."""
        concern = report.concern
        named = [jobs[name] for name in report.jobs]
        yield f"What happened: {plain(concern.text)}"
        if named and (named[0].run_id or len(named) == 1):
            label = "One of the runs" if len(named) > 1 else "Run" if named[0].run_id else "Job"
            yield from self._link(label, named[0].job, named[0].run_id)
        for runbook in _distinct(each.about.runbook for each in named)[:_OTHERS_NAMED]:
            using = [each.job for each in named if each.about.runbook == runbook]
            whose = f" of {_some(using, 1)}" if len(using) < len(named) else ""
            yield f"Runbook{whose}: {_escaped(runbook)}"
        if owners := _distinct(each.about.owner for each in named):
            yield f"Owner: {_some(owners, _OTHERS_NAMED)}"
        if concern.jobs and not concern.job:
            yield f"Jobs: {_some(concern.jobs, _JOBS_NAMED)}"
        for each in [job for job in named if job.about.description][:_OTHERS_NAMED]:
            yield f"About {plain(each.job, 60)}: {plain(each.about.description)}"
        if concern.since:
            yield f"Since: {concern.since.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
        if concern.fix:
            yield f"What to do: {plain(concern.fix)}"
        yield from self._link("Acknowledge")

    def _recovery(self, report: Recovery, jobs: Mapping[str, JobHealth], now: datetime) -> Iterator[str]:
        alarm = report.alarm
        yield f"The problem is over, {duration((now - alarm.began).total_seconds())} after the first alarm."
        if succeeded := [name for name in alarm.jobs if name in jobs]:
            label = "Succeeded" if len(alarm.jobs) < JOBS_KEPT else "Succeeded, among others"
            yield f"{label}: {_some(succeeded, _JOBS_NAMED)}"
        if removed := [name for name in alarm.jobs if name not in jobs]:
            yield f"Removed: {_some(removed, _JOBS_NAMED)}"
        yield from self._link("Web UI")

    def _link(self, label: str, job: str = "", run_id: str = "") -> Iterator[str]:
        if self.ui_url:
            yield f"{label}: {link(self.ui_url, job, run_id)}"


def _distinct(texts: Iterable[str]) -> list[str]:
    return [each for each in dict.fromkeys(texts) if each]


def _some(names: Sequence[str], most: int) -> str:
    rest = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(plain(each, 60) for each in names[:most]) + rest


def _escaped(url: str) -> str:
    """Percent-encode what a service could read as markup. The link leads to the same page."""
    parts = urlsplit(url)
    host = quote(parts.netloc, safe=":[]")
    rest = parts._replace(scheme="", netloc="").geturl()
    return f"{parts.scheme}://{host}{quote(rest, safe='/?#&=%+,;:!$')}"
