"""Say what an operator should know about an action on a job, although it is carried out."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from shlex import quote

from jobguard import observe
from jobguard.client import Client
from jobguard.observe.facts.runs import UNENDED
from jobguard.observe.facts.schedules import is_attended
from jobguard.observe.facts.workers import is_unknown
from jobguard.observe.health.jobs.check import job_health
from jobguard.observe.wording import as_argument, clock
from jobguard.operate.backfills import Window
from jobguard.operate.definition import Definition, likely_slips
from jobguard.operate.followers import given_up_on
from jobguard.operate.holds import hold_state
from jobguard.runs.keys import Keys, Occurrence


@dataclass(frozen=True, slots=True)
class ActionWarning:
    """A warning. Its `text` may begin with a name, so it is not capitalised. `remedy` is for terminals."""

    text: str
    remedy: str = ""


def texts(warnings: Iterable[ActionWarning]) -> list[str]:
    return [warning.text for warning in warnings]


def of_definition(
    client: Client, job: str, definition: Definition, knows: Callable[[str], bool] | None = None
) -> Iterator[ActionWarning]:
    """Warn of a new or edited job. `knows` says which tasks exist, if the caller has the Celery app."""
    yield from map(ActionWarning, likely_slips(definition))
    if not client.prefix(Keys(client.namespace).prefix("elections", "beat"), keys_only=True).kvs:
        yield ActionWarning(f"no beat leads in the namespace {client.namespace!r}, so nothing runs yet.")
    task = definition.task
    if not knows(task) if knows else is_unknown(client, task):
        who = "neither this app nor a worker that answers" if knows else "no worker with jobguard"
        yield ActionWarning(
            f"{who} knows the task {task}. Is it misspelt?", f"jobguard schedules change {job} --task NAME"
        )


def of_open_runs(client: Client, job: str) -> Iterator[ActionWarning]:
    """Warn that a pause or a removal does not affect the runs that were due before it."""
    if count := len(observe.runs(client, job=job, verdict=UNENDED).items):
        runs, which = ("1 run is", "it") if count == 1 else (f"{count} runs are", "one")
        yield ActionWarning(
            f"{runs} still waiting or running.", f"To stop {which}: jobguard runs stop {quote(job)}"
        )


def of_pause(client: Client, before: observe.Schedule) -> Iterator[ActionWarning]:
    """Warn of a pause. `before` is the job's schedule without it."""
    if before.paused:
        until = f" until {clock(before.paused_until, with_date=True)}" if before.paused_until else ""
        yield ActionWarning(f"This replaces the pause by {before.paused_by}{until}: {before.paused_why}")
    yield from of_open_runs(client, before.job)


def of_trigger(client: Client, run: Occurrence) -> Iterator[ActionWarning]:
    if overlap := observe.overlap(client, run.job, besides=observe.run_id(run)):
        yield ActionWarning(overlap, f"To stop that one: jobguard runs stop {quote(run.job)}")
    yield from of_hold(client)


def of_window(window: Window) -> Iterator[ActionWarning]:
    """Warn that someone else may have started the same backfill."""
    if window.backfilled:
        yield ActionWarning(
            f"{window.backfilled} of {window.count} periods have been backfilled before.",
            f"To cancel a backfill: jobguard schedules cancel-backfill {quote(window.job)}",
        )


def of_repeat(client: Client, repeat: Occurrence) -> Iterator[ActionWarning]:
    if held := list(of_hold(client)):
        yield from held
    elif not is_attended(client, repeat.job):
        job = observe.job(client, repeat.job)
        yield from _of_order(client, repeat)
        other = next((run for run in job.in_progress if run.occurrence != repeat), None)
        if other and job.schedule.policy.get("overlap") != "allow":
            yield ActionWarning(
                f"The repeat waits until the run due at {clock(other.nominal_time)} has ended."
            )


def _of_order(client: Client, repeat: Occurrence) -> Iterator[ActionWarning]:
    """Say what a repeat waits for, and which followers have given up waiting for its work."""
    if (run := observe.run(client, observe.run_id(repeat))).after:
        yield ActionWarning(f"The repeat does not start yet. {run.why}")
    health = next((job for job in job_health(client).items if job.job == repeat.job), None)
    for late in given_up_on(client, repeat, health.followers if health else ()):
        again = f"jobguard runs again {as_argument(late.job)} {late.stamp}"
        yield ActionWarning(f"{late.job} no longer waits for it. Repeat its run of {late.stamp}, too.", again)


def of_hold(client: Client) -> Iterator[ActionWarning]:
    """Warn that a run which was started by hand does not start yet."""
    if hold := hold_state(client).active(client.store_time()):
        yield ActionWarning(f"{hold.who} holds all jobs, so the run waits until that has ended.")
