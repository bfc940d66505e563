"""Format times, durations and sizes for the pages. Times are in the viewer's time zone.

Invariant: a date is written as 2026-12-21, also in sentences that the library has worded for terminals.
"""

import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta, tzinfo

from flask import Flask, g, request
from markupsafe import Markup
from msgspec.structs import replace
from werkzeug.wrappers import Response

from jobguard.inputs.excerpts import first_line
from jobguard.inputs.harmful_text import escaped, without_controls
from jobguard.inputs.masking import MASK
from jobguard.jobs.business_days import BusinessDays
from jobguard.jobs.policy import ABOUT
from jobguard.jobs.preview import by_the_clock
from jobguard.jobs.time_zones import zone_called, zone_name
from jobguard.live_config.values import editable_text
from jobguard.observe import Concern, ConfigEntry, Overview, Run, Schedule, job_id, to_json
from jobguard.observe.differences import policy_in_words
from jobguard.observe.facts.schedules import about_facts
from jobguard.observe.health.jobs.job_health import JobHealth
from jobguard.observe.health.jobs.lateness import LATE
from jobguard.observe.health.undone import undone_of, undone_since
from jobguard.observe.problems import Kind, word_for
from jobguard.observe.wording import clock as utc_clock
from jobguard.observe.wording import counted_runs, repeat_words
from jobguard.observe.wording import duration as long_duration
from jobguard.observe.wording import in_zone as text_in_zone
from jobguard.operate.acknowledge import acknowledgement_revision, jobs_revision
from jobguard.operate.silence import silences_revision
from jobguard.runs.keys import stamp
from jobguard.runs.records.run import Verdict
from jobguard.system.clock import utc_seconds
from jobguard_webui.durations import has_more_to_do, seconds_taken, usual_seconds
from jobguard_webui.hidden_fields import form_key, sent_to
from jobguard_webui.reading import sentence

COOKIE = "jobguard_zone"
YEAR_S = 365 * 24 * 3600
_STAMP = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,6})?Z")
_MARKUP = re.compile(r"(<textarea.*?</textarea>|<[^>]*>)", re.DOTALL)


def install(app: Flask) -> None:
    for function in (
        iso,
        here,
        clock,
        with_local_time,
        local,
        local_stamps,
        own_zone,
        policy,
        calendar,
        by_the_clock,
        wall,
        field,
        shortly,
        soon,
        roughly,
        countdown,
        state_name,
        breakable,
        run_count,
        seconds_run,
        seconds_taken,
        usual_seconds,
        has_more_to_do,
        since,
        ahead,
        lasting,
        duration,
        size,
        json,
        job_id,
        sentence,
        first_line,
        exactly,
        unless_secret,
        silences_revision,
        acknowledgement_revision,
        jobs_revision,
        counted_runs,
        repeat_words,
        stamp,
        has_undone_work,
    ):
        app.add_template_filter(function)
    app.add_template_test(hanging)
    app.jinja_env.globals.update(
        now=now, MASK=MASK, ABOUT=ABOUT, undone_since=undone_since, about_facts=about_facts
    )
    app.jinja_env.globals.update(form_key=form_key, sent_to=sent_to)


def drop_controls(response: Response) -> Response:
    """Keep names and errors from reordering a page's text. Forms' values stay, because they are sent back."""
    if response.mimetype == "text/html" and not response.is_streamed:
        page = response.get_data(as_text=True)
        if without_controls(page) != page:
            pieces = _MARKUP.split(page)
            pieces[::2] = map(without_controls, pieces[::2])
            response.set_data("".join(pieces))
    return response


def viewer_zone() -> tzinfo:
    """Return the time zone in the viewer's cookie, or UTC if it is not known.

    The viewer chooses it on the page Time zone. Until then, `static/live.js` reports the browser's.
    """
    # Look the zone up once for each request, because a page shows hundreds of times.
    if "viewer_zone" not in g:
        try:
            g.viewer_zone = zone_called(request.cookies.get(COOKIE, "UTC"))
        except ValueError:
            g.viewer_zone = UTC
    zone: tzinfo = g.viewer_zone
    return zone


def remember_zone(response: Response, zone: tzinfo | None) -> None:
    """Keep the viewer's time zone in a cookie. With None, the browser's zone counts again."""
    if zone:
        response.set_cookie(COOKIE, zone_name(zone), max_age=YEAR_S, samesite="Lax")
    else:
        response.delete_cookie(COOKIE, samesite="Lax")


def now() -> datetime:
    return datetime.now(UTC)


def iso(moment: datetime) -> str:
    return utc_seconds(moment)


def here(moment: datetime) -> datetime:
    """Return the same moment in the viewer's time zone."""
    return in_zone(moment, viewer_zone())


def in_zone(moment: datetime, zone: tzinfo) -> datetime:
    try:
        return moment.astimezone(zone)
    # To say "never", people choose the last day of the year 9999.
    except OverflowError:
        return moment


def clock(moment: datetime | None) -> str:
    if moment is None:
        return ""
    zone = viewer_zone()
    local = in_zone(moment, zone)
    # Periods may be shorter than a second. Longer fractions belong to runs that were started by hand.
    fraction = f".{local.microsecond:06}".rstrip("0").rstrip(".")
    form = "%H:%M:%S" if local.date() == now().astimezone(zone).date() else "%Y-%m-%d %H:%M:%S"
    return local.strftime(form) + (fraction if len(fraction) <= 4 else "")


def with_local_time(sentence: str, moment: datetime | None) -> str:
    """Put the `moment` that a sentence names in UTC into the viewer's zone. Other text stays as it is."""
    return sentence.replace(utc_clock(moment), clock(moment), 1) if moment else sentence


def local(text: str, error: str = "", written_in: Iterable[str] = ()) -> str:
    """Put all times of a sentence into the viewer's zone and format. A task's `error` stays as it is."""
    return text_in_zone(text, "UTC", written_in, keep=error, write=_in_a_sentence)


def local_stamps(text: str) -> str:
    """Do the same for stamps such as 2026-12-21T02:30:00Z, in a text that has no command to copy."""

    def reworded(stamp: re.Match[str]) -> str:
        try:
            return _in_a_sentence(datetime.fromisoformat(stamp[0]))
        except ValueError:
            return stamp[0]

    return _STAMP.sub(reworded, text)


def _in_a_sentence(moment: datetime) -> str:
    return clock(moment) if moment.second else shortly(moment)


def in_viewer_zone(view: Overview) -> Overview:
    """Return the first page with the times of its problems in the viewer's zone."""
    zones = {job.zone for job in view.health} if view.attention else set()

    def moved(concern: Concern) -> Concern:
        # Two zones may share an abbreviation, so the zones of the concern's own jobs come first.
        written_in = [*{job.zone for job in view.jobs_of(concern)}, *zones]
        if concern.kind is Kind.UNDONE_RUNS:
            return replace(concern, text=text_in_zone(concern.text, "UTC", written_in, write=shortly))
        return replace(concern, text=local(concern.text, concern.error, written_in))

    return replace(view, attention=[moved(problem) for problem in view.attention])


def own_zone(schedule: Schedule) -> str:
    """Return the time zone of a schedule that is due by another clock than the viewer's, or an empty text."""
    return schedule.zone if schedule.by_clock and schedule.zone != zone_name(viewer_zone()) else ""


def policy(schedule: Schedule, name: str) -> str:
    return policy_in_words(name, schedule.policy.get(name, ""), fail_chosen=schedule.fail_chosen)


def calendar(schedule: Schedule) -> str:
    return BusinessDays.read(schedule.business_days).summary


def field(moment: datetime | None) -> str:
    """Format a time for an input of the type datetime-local."""
    return f"{here(moment):%Y-%m-%dT%H:%M:%S}".removesuffix(":00") if moment else ""


def has_undone_work(job: JobHealth) -> bool:
    return bool(undone_of(job, now()))


def wall(moment: datetime) -> str:
    return moment.strftime("%a %Y-%m-%d %H:%M" + (":%S" if moment.second else ""))


def shortly(moment: datetime) -> str:
    """Format a time as `clock` does, but without its seconds: 02:30, or 2026-12-21 02:30."""
    local = here(moment)
    return local.strftime("%H:%M" if local.date() == here(now()).date() else "%Y-%m-%d %H:%M")


def soon(moment: datetime) -> str:
    """Format a time for a narrow column: 02:30 within the next 24 hours, and else 2026-12-21."""
    return here(moment).strftime("%H:%M" if moment - now() < timedelta(days=1) else "%Y-%m-%d")


def since(moment: datetime) -> str:
    seconds = (now() - moment).total_seconds()
    # The seconds are negative if the clocks of two hosts differ.
    return "just now" if seconds < 1 else f"{countdown(seconds)} ago"


def ahead(moment: datetime) -> str:
    seconds = (moment - now()).total_seconds()
    return "now" if seconds < 1 else f"in {countdown(seconds)}"


def lasting(moment: datetime) -> str:
    return _whole(max((now() - moment).total_seconds(), 0))


def duration(seconds: float | None) -> str:
    """Format a duration, in milliseconds if it is below a second."""
    if seconds is not None and 0 <= round(1000 * seconds) < 1000:
        return f"{round(1000 * seconds)} ms"
    return long_duration(seconds)


def roughly(seconds: float) -> str:
    """Format a duration for a glance: 300 ms, 32 s, 6 min, 2 h 5 min."""
    return f"{round(seconds / 60)} min" if 90 <= seconds < 3570 else duration(seconds)


def countdown(seconds: float) -> str:
    return _whole(seconds) if seconds < 90 else roughly(seconds)


def state_name(state: str) -> str:
    """Return the word that the pages use for a state. A card's text says why a run is late."""
    if state == Verdict.RELEASED:
        return "stopped"
    return "late" if state in LATE and word_for(state) == state else word_for(state)


def breakable(name: str) -> Markup:
    """Let a name that is too long for its line break after its dots and underscores."""
    return Markup("<wbr>").join(re.split(r"(?<=[._])(?=[^._])", name))


def run_count(runs: Iterable[Run]) -> int:
    """Count runs, although one record may stand for many. A record with too many to count is counted once."""
    return sum(max(run.count, 1) for run in runs)


def seconds_run(run: Run) -> float:
    """Return how long a run took, or how long it has been running."""
    if run.is_at_work and run.started_at:
        return max((now() - run.started_at).total_seconds(), 0.0)
    return seconds_taken(run) or 0.0


def hanging(run: Run, job: JobHealth | None) -> bool:
    return job is not None and job.state == "hanging" and job.run_id == run.id and not run.ended


def _whole(seconds: float) -> str:
    """Format a duration without fractions, because a page that refreshes itself should not flicker."""
    return f"{int(seconds)} s" if seconds < 10 else duration(seconds)


def size(byte_count: int | None) -> str:
    if byte_count is None:
        return ""
    if byte_count < 1024:
        return f"{byte_count} B"
    return f"{byte_count / 1024:.0f} KiB" if byte_count < 1024**2 else f"{byte_count / 1024**2:.1f} MiB"


def json(value: object) -> str:
    return to_json(value).decode()


def exactly(name: str) -> str:
    """Return a name in quotes if it has blanks or line ends that a page would not show."""
    return name if name and name == " ".join(name.split()) and name.isprintable() else escaped(json(name))


def unless_secret(entry: ConfigEntry) -> str:
    return editable_text(entry.without_secrets().value)
