"""Read what users choose per job: `jobguard_jobs = {"<beat entry>": {"overlap": "allow"}, "*": {…}}`.

Policies are not a part of `beat_schedule`, because Celery's own beat fails on a key that it does not know.

To add a policy, add a field to `Policy`, and a row to `docs/policy-reference.md` and `tests/mistakes.txt`.

If it decides about alarms, also give it a field of `About` and a row in `ABOUT`, and declare it in the public
classes `Definition` and `Schedule`. If workers need it, read it in `celery/task/claiming.py`, before the
task's body starts. The previous release refuses a job with a new key in `Policy.stored`. So add it there only
if that release must not plan the job, and only when it is set.
"""

import re
from collections.abc import Callable, Collection, Container, Mapping
from dataclasses import dataclass, field, fields, replace
from datetime import datetime, tzinfo
from difflib import get_close_matches
from enum import StrEnum
from textwrap import shorten
from typing import Any, Literal
from urllib.parse import urlsplit

import msgspec

from jobguard.errors import ConfigurationError
from jobguard.jobs.business_days import BusinessDays
from jobguard.jobs.host_times import seconds_in
from jobguard.jobs.order import cycle_in, read_leaders
from jobguard.jobs.time_zones import zone_called
from jobguard.jobs.window import in_utc

DEFAULTS = "*"
"""The name in `jobguard_jobs` that stands for all jobs."""

_FAILURES_MAX = 1000
_DESCRIPTION_MAX = 500
_SHOWN_MAX = 200
WAIT_MIN_S = 30
_WAIT_MAX_S = 30 * 86400
# One transaction of the store has room for this many runs, together with the missed ones.
_CATCH_UP_MAX = 50
_SPREAD_MAX_S = 86400
# Any date of today plus this is still a date that Python knows.
_SECONDS_MAX = 36525 * 86400.0


# --- what a job is, for those who get its alarms ---


@dataclass(frozen=True, slots=True, kw_only=True)
class AboutField:
    """How users write a field of `About`, and how it is shown.

    `read` returns the value to store, and raises ValueError for a wrong one. `help` is for its option on the
    command line, where `kind` is also the placeholder. `label` and `hint` are for the form, and `title` and
    `shown` for the job's facts.
    """

    read: Callable[[Any], Any]
    kind: Literal["TEXT", "URL", "N", "TIME"]
    help: str
    label: str
    hint: str
    title: str
    shown: str = "{}"
    in_webhook: bool = False


class About(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a job does, who owns it, a link to its runbook, and when it raises an alarm.

    None of this changes how a job runs. It is stored next to a job's policy and not in it, because a beat
    ignores a field of a schedule that it does not know, but refuses such a policy.
    """

    description: str = ""
    owner: str = ""
    runbook: str = ""
    alert_after: int = 1
    # These two are in seconds.
    alert_if_waiting: float | None = None
    alert_if_running: float | None = None

    @classmethod
    def of(cls, holder: object) -> About:
        """Collect the attributes of `holder` that have the names of our fields, without checking them."""
        return cls(**{name: getattr(holder, name) for name in ABOUT})

    def checked(self) -> About:
        """Return a copy with cleaned values. Raises ConfigurationError if a value cannot be used."""
        values = {}
        for name, row in ABOUT.items():
            try:
                values[name] = row.read(getattr(self, name))
            except ValueError as error:
                raise ConfigurationError(f"{name} cannot be used: {error}") from None
        return About(**values)

    def for_webhook(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name, row in ABOUT.items() if row.in_webhook}


def shortened(description: str) -> str:
    """Cut another scheduler's description to fit, because its length is no reason to refuse a job."""
    return " ".join(description.split())[:_DESCRIPTION_MAX]


def _line(most: int) -> Callable[[Any], str]:
    def read(value: Any) -> str:
        if not isinstance(value, str) or len(value) > most:
            raise ValueError(f"a string of at most {most} characters is needed")
        return " ".join(value.encode(errors="replace").decode().split())

    return read


def _link(value: Any) -> str:
    url = _line(500)(value)
    parts = urlsplit(url)
    is_web = parts.scheme in ("http", "https") and parts.hostname
    if url and (not is_web or " " in url or not url.isprintable()):
        raise ValueError("the link must begin with https:// or http://, and have no spaces")
    if "@" in parts.netloc:
        raise ValueError("a link without a user or password is needed, because every viewer sees it")
    return url


def _failures(value: Any) -> int:
    if type(value) is not int or not 1 <= value <= _FAILURES_MAX:
        raise ValueError(f"a whole number from 1 to {_FAILURES_MAX} is needed")
    return value


def _wait(value: Any) -> float | None:
    if value is None:
        return None
    seconds = (int(value) if value.isdecimal() else seconds_in(value)) if isinstance(value, str) else value
    if not isinstance(seconds, int | float) or not WAIT_MIN_S <= seconds <= _WAIT_MAX_S:
        raise ValueError('a time from 30 seconds to 30 days is needed, such as 600 or "10m"')
    return float(seconds)


ABOUT = {
    "description": AboutField(
        read=_line(_DESCRIPTION_MAX),
        kind="TEXT",
        help="What the job does. Its page and its alarms show this.",
        label="Description",
        hint="What the job does. Its page and its alarms show this.",
        title="Description",
        in_webhook=True,
    ),
    "owner": AboutField(
        read=_line(100),
        kind="TEXT",
        help="Who is responsible for the job.",
        label="Owner",
        hint="A person or a team.",
        title="Owner",
        in_webhook=True,
    ),
    "runbook": AboutField(
        read=_link,
        kind="URL",
        help="A link to the runbook for this job.",
        label="Runbook",
        hint="A link to the runbook for this job.",
        title="Runbook",
        in_webhook=True,
    ),
    "alert_after": AboutField(
        read=_failures,
        kind="N",
        help="Send an alarm after N bad runs in a row. [default: 1]",
        label="Send an alarm after",
        hint="How many bad runs in a row. Empty means 1.",
        title="Alarm",
        shown="after {} bad runs in a row",
    ),
    "alert_if_waiting": AboutField(
        read=_wait,
        kind="TIME",
        help="Send an alarm if a run waits this long to start.",
        label="Send an alarm if a run waits for",
        hint="Such as 10m. Empty means as long as the job allows.",
        title="May wait",
        shown="{} before an alarm",
    ),
    "alert_if_running": AboutField(
        read=_wait,
        kind="TIME",
        help="Send an alarm once a run takes this long.",
        label="Send an alarm if a run takes",
        hint="Such as 2h. Empty means far longer than usual, and beyond its time limit.",
        title="May run",
        shown="{} before an alarm",
    ),
}
"""The fields of `About`. The commands' options, the form, a job's facts and the webhook follow this table."""

NOTHING = About()


# --- how a job runs ---


class Unchosen(StrEnum):
    """Marks a stored default, so that it is not taken for the user's choice when a schedule is changed."""

    FAIL = "fail"


def _one_of(*known: str) -> Callable[[Any], str]:
    def read(value: Any) -> str:
        if value not in known:
            raise ValueError(suggest(str(value), known))
        return str(value)

    return read


def _on_lost(value: Any) -> int | None:
    if value is Unchosen.FAIL:
        return None
    match value:
        case "fail":
            return 0
        case "rerun":
            return 3
        case {"rerun": int(times)} if times >= 0 and len(value) == 1:
            return times
    raise ValueError('it takes "rerun", {"rerun": <times>} or "fail"')


def _catch_up(value: Any) -> int:
    match value:
        case "none":
            return 0
        case "last":
            return 1
        case {"all": int(number)} if 0 < number <= _CATCH_UP_MAX and len(value) == 1:
            return number
    raise ValueError(f'it takes "none", "last" or {{"all": <at most {_CATCH_UP_MAX}>}}')


def _without_unit(value: Any) -> Any:
    """Return the seconds of a duration such as "1h", and any other value as it is."""
    seconds = seconds_in(value) if isinstance(value, str) else None
    return value if seconds is None else seconds


def _seconds(value: Any) -> float:
    try:
        number = float(_without_unit(value))
    except ValueError, TypeError, OverflowError:
        number = 0.0
    if not 0 < number <= _SECONDS_MAX:
        raise ValueError(
            'a number of seconds above zero is needed, or a duration such as "1h"; 100 years at most'
        )
    return number


def _window(value: Any) -> float:
    value = _without_unit(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= _SPREAD_MAX_S:
        raise ValueError(
            f'a number of seconds from 0 to {_SPREAD_MAX_S} is needed, or a duration such as "10m"'
        )
    return float(value)


def _moment(value: Any) -> datetime:
    try:
        return in_utc(value if isinstance(value, datetime) else datetime.fromisoformat(value))
    except ValueError, TypeError:
        raise ValueError('a time with its offset is needed, as in "2027-01-01T00:00Z"') from None


def _number_or_share(value: Any) -> str:
    if not re.fullmatch(r"[0-9]{1,9}|([0-9]{1,2}(\.[0-9]{1,6})?|100)%", text := str(value).replace(" ", "")):
        raise ValueError('a whole number is needed, or a share such as "1%"')
    return text


def _policy(default: Any, read: Callable[[Any], Any]) -> Any:
    return field(default=default, metadata={"read": read})


def _about(name: str) -> Any:
    return _policy(getattr(NOTHING, name), ABOUT[name].read)


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The choices for one job. Except for `overlap`, the defaults do what users of plain Celery expect."""

    on_lost: int | None = _policy(None, _on_lost)
    """How many lost attempts are followed by a rerun. None: 3 if the task may repeat or resume, else 0."""

    overlap: str = _policy("skip", _one_of("skip", "queue-one", "allow"))
    """What happens to a run that is due while the previous run is still in progress."""

    catch_up: int = _policy(1, _catch_up)
    """How many of the runs that were due while no beat led are started: none, the last one, or the last n."""

    start_deadline: float | None = _policy(None, _seconds)
    """How many seconds after it was due a run may still start; later it is *late*. None: one period."""

    on_suspect: str = _policy("stop", _one_of("stop", "continue"))
    """Whether a body is stopped before its lease expires, if its worker cannot reach the store.

    By default it is stopped only to make room for another start. If "stop" `is_set`, it always is.
    """

    no_quorum: str = _policy("skip", _one_of("skip", "run-unguarded"))
    """What happens while no quorum of the store answers: start nothing, or run unguarded, perhaps twice."""

    zone: tzinfo | None = _policy(None, zone_called)  # noqa: RUF009 - a field like the others
    """Where the hours of a crontab are counted. None: in the time zone of the app."""

    dst: str = _policy("once", _one_of("skip", "once", "both"))
    """How often a crontab runs in an hour that the clocks skip or repeat."""

    business_days: BusinessDays | None = _policy(None, BusinessDays.read)  # noqa: RUF009 - like the others
    """On which days a crontab runs, and where the runs of other days go."""

    until: datetime | None = _policy(None, _moment)  # noqa: RUF009 - a field like the others
    """The job's end date: no run is due at this time or later."""

    spread: float = _policy(0.0, _window)
    """Each run is delayed by up to this many seconds. It is stored next to what `stored` returns."""

    after: tuple[str, ...] = _policy((), read_leaders)
    """The jobs whose success each run waits for."""

    subtasks: str = _policy("report", _one_of("report", "wait", "ignore"))
    """Whether the tasks that a run sends are counted, and whether the run waits until they have ended."""

    subtasks_timeout: float = _policy(3600.0, _seconds)
    """A run's subtasks are given up if they are due, and none has reported for this many seconds."""

    subtasks_may_fail: str = _policy("0", _number_or_share)
    """How many subtasks of a run may fail or be lost: a number, or a share such as "1%"."""

    other_senders: str = _policy("report", _one_of("report", "ignore"))
    """Whether workers report a program that sends the job's call on its schedule, as a second beat would."""

    # These are for alarms. They are stored as an `About`, and never by `stored`.
    description: str = _about("description")
    owner: str = _about("owner")
    runbook: str = _about("runbook")
    alert_after: int = _about("alert_after")
    alert_if_waiting: float | None = _about("alert_if_waiting")
    alert_if_running: float | None = _about("alert_if_running")

    def stored(self, reruns: int) -> dict[str, Any]:
        """Return the policies that the store keeps with a schedule, because any beat may have to obey them.

        `reruns` says how often a lost run is started again. The caller passes it, because its default depends
        on the task.
        """
        return {
            "on_lost": {"rerun": reruns} if reruns else "fail",
            "overlap": self.overlap,
            "catch_up": {0: "none", 1: "last"}.get(self.catch_up, {"all": self.catch_up}),
            "start_deadline": self.start_deadline,
        } | ({"after": list(self.after)} if self.after else {})


STORED_POLICIES = (*Policy().stored(0), "spread")
"""What can be chosen for a schedule at run time. Workers read the others from their own configuration."""


def stale_names(jobs: Mapping[str, Mapping[str, Any]], names: Container[str]) -> frozenset[str]:
    """Return the keys of `jobs` that name no job, for example because the job was removed or renamed."""
    return frozenset(name for name in jobs if name != DEFAULTS and name not in names)


_UNCHANGED = Policy()
_OF_ONE_JOB = frozenset({"after", "business_days"})


def policy_of(jobs: Mapping[str, Mapping[str, Any]], name: str) -> Policy:
    """Return one job's policy. Workers use this, because they do not have the list of beat entries."""
    if name == DEFAULTS and (misplaced := _OF_ONE_JOB.intersection(jobs.get(name, ()))):
        raise ConfigurationError(
            f"jobguard_jobs[{name!r}][{min(misplaced)!r}] cannot apply to all jobs: set it for each job that "
            "needs it"
        )
    common = _UNCHANGED if name == DEFAULTS else policy_of(jobs, DEFAULTS)
    return chosen(jobs.get(name, {}), common, f"jobguard_jobs[{name!r}]")


def check_all(jobs: Mapping[str, Mapping[str, Any]]) -> None:
    """Raise ConfigurationError for a mistake in `jobguard_jobs`."""
    policies = {name: policy_of(jobs, name) for name in jobs}
    if cycle := cycle_in({name: policy.after for name, policy in policies.items()}):
        order = " after ".join(cycle)
        raise ConfigurationError(
            f"jobguard_jobs has jobs that wait for each other: {order}; remove one after"
        )
    for name, policy in policies.items():
        if policy.after and policy.no_quorum != "skip":
            raise ConfigurationError(
                f"jobguard_jobs[{name!r}] has after, so it cannot run without the store: set its "
                'no_quorum to "skip"'
            )


FOR_FOLLOWERS = "for followers"
"""This takes the place of the default for `subtasks` in a job that others follow."""


def policy_in_worker(jobs: Mapping[str, Mapping[str, Any]], name: str) -> Policy:
    """Return a job's policy, with what its followers need of it."""
    policy = policy_of(jobs, name)
    is_followed = any(name in read_leaders(said["after"]) for said in jobs.values() if "after" in said)
    return (
        replace(policy, subtasks=FOR_FOLLOWERS)
        if is_followed and not is_set(jobs, name, "subtasks")
        else policy
    )


def is_set(jobs: Mapping[str, Mapping[str, Any]], name: str, policy: str) -> bool:
    """Return whether the user has set a policy for this job or for all jobs, even if to its default."""
    return policy in jobs.get(name, ()) or policy in jobs.get(DEFAULTS, ())


def chosen(said: Mapping[str, Any], common: Policy, where: str) -> Policy:
    """Return the policy `common`, changed by the user's choices in `said`.

    Raises ConfigurationError if a choice is wrong. Its text begins with `where`, such as
    "jobguard_jobs['digest']".
    """
    if not said:
        return common
    known = {policy_field.name: policy_field for policy_field in fields(Policy)}
    read = {}
    for key, value in said.items():
        if key not in known:
            raise ConfigurationError(f"{where}[{key!r}]: no such policy; {suggest(str(key), list(known))}")
        try:
            read[key] = known[key].metadata["read"](value)
        except (ValueError, TypeError) as error:
            shown = shorten(repr(value), _SHOWN_MAX, placeholder=" …")
            raise ConfigurationError(f"{where}[{key!r}] = {shown} cannot be used: {error}") from None
    return replace(common, **read)


def as_chosen(stored: Mapping[str, Any], *, fail_chosen: bool) -> dict[str, Any]:
    """Return a stored policy as a user would write it."""
    said = {key: value for key, value in stored.items() if value is not None}
    return said | {"on_lost": Unchosen.FAIL} if said.get("on_lost") == "fail" and not fail_chosen else said


def from_stored(stored: Mapping[str, Any], *, fail_chosen: bool = False) -> Policy:
    """Read back what `Policy.stored` returned. Raises ConfigurationError if newer code has added a policy."""
    return chosen(as_chosen(stored, fail_chosen=fail_chosen), Policy(), "the policy in the store")


def suggest(word: str, known: Collection[str]) -> str:
    """Return a hint for an unknown word: the nearest known one, or all of them."""
    close = get_close_matches(word, known, n=1)
    return f"did you mean {close[0]!r}?" if close else f"known are {', '.join(sorted(known))}"
