"""Put values into text: durations, times, lists of names, and the sentence that explains a run.

Pages, commands and alarms should say the same thing in the same words. So all of them get a sentence such as
"Not started: no worker started it in time." from `why_ended`.
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from shlex import quote

import msgspec

from jobguard.inputs.excerpts import MARK, first_line
from jobguard.jobs.time_zones import zone_or_utc
from jobguard.runs.after import awaited_runs
from jobguard.runs.records.run import Active, Done, Ground, Open, PresumedLost, Retries, Verdict
from jobguard.runs.records.schedule import Outage
from jobguard.runs.recovery import with_send_error
from jobguard.runs.state import Phase

_CLOCK = re.compile(
    r"(?<![\d:])(?P<day>\d{4}-\d\d-\d\d )?(?P<time>\d\d:\d\d(?::\d\d)?) (?P<zone>[A-Z]\w+|[+-]\d+)"
)


def to_json(value: object) -> bytes:
    return msgspec.json.encode(value)


def named(names: Iterable[str], most: int = 5) -> str:
    """Join the first few names in their alphabetical order, and say how many more there are."""
    every = sorted(names)
    return some_of(every[:most], len(every))


def duration(seconds: float | None) -> str:
    """Format a duration with at most two units: 0.4 s, 12 s, 3 min 4 s, 2 h 5 min, 3 d 4 h."""
    if seconds is None:
        return ""
    if seconds < 10:
        return f"{max(seconds, 0):.1f} s"
    whole = int(seconds)
    for unit, name, smaller, smaller_name in (
        (86400, "d", 3600, "h"),
        (3600, "h", 60, "min"),
        (60, "min", 1, "s"),
    ):
        if whole >= unit:
            rest = whole % unit // smaller
            return f"{whole // unit} {name}" + (f" {rest} {smaller_name}" if rest else "")
    return f"{whole} s"


def clock(moment: datetime, zone: str = "UTC", *, with_date: bool = False) -> str:
    """Format a time in a job's `zone`, with its date unless that is today."""
    local = moment.astimezone(zone_or_utc(zone))
    is_today = local.date() == datetime.now(local.tzinfo).date()
    return f"{local:%H:%M:%S %Z}" if is_today and not with_date else f"{local:%Y-%m-%d %H:%M:%S %Z}"


def utc_minute(moment: datetime) -> str:
    """Format a time in the way that `in_zone` recognises: 2026-12-01 06:00 UTC."""
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M} UTC"


def in_zone(
    text: str,
    zone: str,
    written_in: Iterable[str] = (),
    *,
    keep: str = "",
    write: Callable[[datetime], str] | None = None,
) -> str:
    """Put the times that a sentence has in UTC, or in a zone that it was `written_in`, into one `zone`.

    The part `keep` stays as it is, and so does its first line. It is a user's text, such as an error.
    With `write`, the times also get another format.
    """
    if keep not in text:
        keep = first_line(keep).removesuffix(".")
    sources = [zone_or_utc(name) for name in ("UTC", *written_in)]
    target = zone_or_utc(zone)

    def moved(match: re.Match[str]) -> str:
        for source in sources:
            day = match["day"] or f"{datetime.now(source).date()} "
            with suppress(ValueError, OverflowError):
                wall = datetime.fromisoformat(day + match["time"]).replace(tzinfo=source)
                for moment in (
                    candidate
                    for candidate in (wall, wall.replace(fold=1))
                    if candidate.tzname() == match["zone"]
                ):
                    local = moment.astimezone(target)
                    if write:
                        return write(local)
                    has_day = match["day"] or local.date() != datetime.now(target).date()
                    time = "%H:%M:%S %Z" if match["time"].count(":") > 1 else "%H:%M %Z"
                    return local.strftime(f"%Y-%m-%d {time}" if has_day else time)
        return match[0]

    return keep.join(_CLOCK.sub(moved, part) for part in (text.split(keep) if keep else [text]))


def sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def quoted_error(error: str) -> str:
    """Return an error's first line as the end of a sentence."""
    line = first_line(error)
    return line if line.endswith((".", "!", "?", MARK)) else f"{line}."


def shell_word(text: str) -> str:
    """Quote a text as one word of a command. It stays on one line, whatever the text contains."""
    if text.isprintable():
        return quote(text)
    escaped = (
        chr(byte) if bytes([byte]).isalnum() else f"\\x{byte:02x}" for byte in text.encode(errors="replace")
    )
    return f"$'{''.join(escaped)}'"


def what_outage_did(outage: Outage) -> str:
    lasted = duration((outage.until - outage.since).total_seconds())
    lines = [f"The beat could not use the store from {clock(outage.since)} on, for {lasted}."]
    lines += [f"That delayed {job} by {duration(seconds)}." for job, seconds in outage.delays.items()]
    if (more := outage.delayed_count - len(outage.delays)) > 0:
        lines.append(f"It also delayed {more} more.")
    if outage.dropped:
        lines.append(f"Runs of {some_of(outage.dropped, outage.dropped_count)} were dropped.")
    return as_lines(lines)


def as_lines(sentences: Iterable[str]) -> str:
    """Give each sentence one line, even if it quotes a name or an error that has several."""
    return "\n".join(" ".join(sentence.splitlines()) for sentence in sentences)


def some_of(first: list[str], count: int) -> str:
    return ", ".join(first) + (f" and {count - len(first)} more" if count > len(first) else "")


# --- why a run is in its state --------------------------------------------------------------------


def why_open(record: Open, phase: Phase, holder: Active | None) -> str:
    """Say in a sentence where an open run stands. `holder` is the process that claimed it last."""
    attempt = f"attempt {record.n}" + (f", retry {record.r}" if record.r else "")
    if phase is Phase.RUNNING and holder:
        return f"{_process(holder)} has been running {attempt} since {clock(holder.since)}."
    if phase is Phase.LAPSED and holder:
        return f"{_process(holder)} lost its claim on {attempt}; the leading beat decides."
    if phase is Phase.RETRYING and record.retry_at:
        due = f"{attempt} is due at {clock(record.retry_at)}"
        return f"The task asked for a retry; {due}.{_latest_error(record.retries)}"
    if awaited := awaited_runs(record):
        runs = (f"{job} of {clock(run.nominal)}" if run else job for job, run in awaited.items())
        return f"Waiting for the success of {', and of '.join(runs)}."
    if record.unguarded:
        unclaimed = f"No guarded worker has claimed {attempt}; {record.unguarded} may have run it"
        return f"{with_send_error(unclaimed, record)}."
    if record.published:
        return f"Published as {attempt} and not yet started by any worker."
    if record.takes_turns and not record.claimed and not record.send_error:
        return "Waiting for its turn; the leading beat publishes it when the job's earlier runs have ended."
    again = f" after {record.lost} lost" if record.lost else ""
    next_step = "the leading beat publishes it, and keeps trying until the run is late"
    return f"Planned as {attempt}{again}; {with_send_error(next_step, record)}."


def _process(record: Active | Done) -> str:
    return f"{record.worker or record.host} pid {record.pid}"


def _latest_error(retries: Retries | None) -> str:
    return f" Its latest error: {quoted_error(retries.error)}" if retries and retries.error else ""


def why_presumed_lost(presumed: PresumedLost, zone: str = "UTC") -> str:
    until = clock(presumed.until, zone)
    return f"{why_ended(presumed.done, zone)} If its worker returns by {until}, the outcome still counts."


def retries_text(retries: Retries) -> str:
    """Return the end of a sentence about a task that is retrying, with its latest error."""
    text = "has asked for a retry"
    if retries.count > 1:
        text = f"has asked for {retries.count:,} retries"
    if retries.seconds >= 1:
        text = f"has been retrying for {duration(retries.seconds)} ({retries.count:,} retries)"
    return f"{text}: {quoted_error(retries.error)}" if retries.error else f"{text}."


def last_attempt(done: Done) -> str:
    """Return the end of a sentence about an ended run: " on app1 pid 4121 as attempt 1"."""
    attempts = "one attempt was" if done.lost == 1 else f"{done.lost} attempts were"
    lost = f", after {attempts} lost" if done.lost else ""
    return f"{_on_process(done)} as attempt {done.n}{lost}"


def _on_process(done: Done) -> str:
    return f" on {_process(done)}" if done.host else ""


def why_ended(done: Done, zone: str = "UTC") -> str:
    """Say in a sentence how a run has ended, and why."""
    match done.verdict:
        case Verdict.RAN:
            killed = " jobguard had killed an earlier attempt, which may have left a lock behind."
            return f"Ran{last_attempt(done)}{_because(done)}.{killed if done.killed else ''}"
        case Verdict.FAILED:
            return _why_failed(done)
        case Verdict.SKIPPED:
            return _why_skipped(done, zone)
        case Verdict.MISSED:
            return _why_missed(done)
        case Verdict.LATE:
            # The reason may end with the broker's own sentence.
            because = _because(done, "no worker started it in time").removesuffix(".")
            return f"Not started{because}.{_about_deadline(done, zone)}"
        case Verdict.EXPIRED:
            return f"Not started{_because(done, 'its message expired or was revoked')}."
        case Verdict.LOST:
            return sentence(done.reason) if done.reason else "Lost."
        case Verdict.RELEASED:
            return _why_released(done)
        case Verdict.UNCLAIMED if done.is_broadcast:
            return f"Sent to all workers{_because(done)}."
        case Verdict.UNCLAIMED:
            return f"Published, and never claimed{_because(done, 'an unguarded worker may have run it')}."
        case Verdict.UNRECORDED:
            return f"The body finished{_on_process(done)}, but its claim was gone by then{_because(done)}."


def _because(done: Done, usual_reason: str = "") -> str:
    """Return a verdict's reason as the end of a sentence, with its colon."""
    reason = done.reason or usual_reason
    return f": {reason}" if reason else ""


def _why_skipped(done: Done, zone: str) -> str:
    if blocking := done.run_in_the_way:
        ground, detail = done.read_reason()
        if ground is Ground.SUPERSEDED:
            return f"Not started: the run due at {clock(blocking.nominal, zone)} has taken its place."
        how = detail if ground is Ground.IN_THE_WAY else "in its way"
        return f"Not started: the run due at {clock(blocking.nominal, zone)} was {how}."
    if done.until:
        return f"No run was started until {clock(done.until, zone)}{_because(done)}."
    return f"Not started{_because(done, 'another run of the job was running')}."


def _why_missed(done: Done) -> str:
    ground, detail = done.read_reason()
    many = f" {done.count} runs" if done.count > 1 else ""
    # A beat cannot lead without the store, and does not record which was down.
    down = " Either the beats or the store were down." if ground is Ground.NO_BEAT else ""
    return f"Missed{many}: {detail}.{down}"


def _why_released(done: Done) -> str:
    ground, detail = done.read_reason()
    who = detail if ground is Ground.OPERATOR else f"an operator{_because(done)}"
    if done.host:
        return f"Stopped{_on_process(done)} by {who}."
    return f"Ended while it was waiting, by {who}."


def _why_failed(done: Done) -> str:
    if done.error:
        return f"{quoted_error(done.error)} It failed{last_attempt(done)}."
    return f"Failed: {done.reason.removesuffix('.') or 'no error recorded'}. It ended{last_attempt(done)}."


def checks_after_loss(host: str) -> str:
    """Say what makes the repeat of a lost run safe. The `host` is empty if it is not known."""
    return (
        f"check that the run is not still working on {host or 'its host'}. If the job takes a lock of its "
        "own, free it, or the repeat may do nothing and count as a success"
    )


def the_run(due: datetime, zone: str) -> str:
    """Name a run by its planned time, without seconds if it has none."""
    return f"the run due at {clock(due, zone).replace(':00 ', ' ')}"


def why_dropped(late: Done, obstacle: str, zone: str) -> str:
    """Say why no worker has started a run, with the cause first. `why_ended` has the evidence.

    `obstacle` is a sentence that says why no worker could start it even now. It is empty if one could.
    """
    after = f" after {duration((late.deadline - late.nominal).total_seconds())}" if late.deadline else ""
    run = the_run(late.nominal, zone)
    # If workers were there and busy, the obstacle came later, and is not why this run was dropped.
    if obstacle and "busy" not in late.workers:
        return f"{obstacle.removesuffix('.')}, so {run} was dropped{after}."
    workers = f" At that time, {late.workers}." if late.workers else ""
    return f"No worker started {run} in time, so it was dropped{after}.{workers} {obstacle}".rstrip()


def _about_deadline(late: Done, zone: str) -> str:
    """Name a late run's deadline, and what the workers were doing. A verdict may have neither."""
    if late.deadline is None or late.ground == Ground.AFTER:
        return ""
    allowed = duration((late.deadline - late.nominal).total_seconds())
    workers = f" When it was dropped, {late.workers}." if late.workers else ""
    return f" Its deadline was {clock(late.deadline, zone)}, {allowed} after it was due.{workers}"


def as_argument(job: str) -> str:
    return "-- " * job.startswith("-") + shell_word(job)


def plural(noun: str, count: int) -> str:
    """Return a regular noun in the form that follows `count`."""
    return noun if count == 1 else f"{noun}s"


def counted(count: int, noun: str) -> str:
    """Return "1 call" or "1,200 calls"."""
    return f"{count:,} {plural(noun, count)}"


def counted_runs(count: int) -> str:
    """Return "1 run" or "1200 runs", without a separator of thousands."""
    return f"{count} {plural('run', count)}"


def repeat_words(nominal: datetime) -> str:
    """Return what follows a run's planned time in a list, in place of its microseconds."""
    number = nominal.microsecond % 1000
    return f", repeat {number}" if number else ""
