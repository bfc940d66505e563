"""Examine a Celery app for `jobguard doctor`: its settings, schedule and tasks, and the workers that run it.

If the store or the broker does not answer, it is not asked again, but all other checks still run.
"""

import json
import os
import shlex
import sys
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import celery
from celery import Celery

from jobguard.celery.ask_workers import (
    SAY_ALL_GUARDED,
    UNSEEN_WORKERS,
    WorkerNode,
    ask,
    queue_names,
    task_names,
    why_no_remote_control,
)
from jobguard.celery.beat.namespace import NamespaceOwner
from jobguard.celery.beat.schedule.entries import configured, without_effect
from jobguard.celery.beat.schedule.job import ScheduledJob
from jobguard.celery.compat import VERSIONS
from jobguard.celery.install import STEPS
from jobguard.celery.old_schedules import SCHEDULERS, old_schedules
from jobguard.celery.task.guard import TaskGuard
from jobguard.celery.task.options.call_limit_option import OPTION
from jobguard.celery.worker.other_beats import guarded_since
from jobguard.celery.worker.remote_control import SERVES, has_no_lease, read_serves
from jobguard.celery.worker.wrap_tasks import CannotGuard, wrap_tasks
from jobguard.client import Client
from jobguard.doctor.broker import (
    broker,
    explained,
    kombu_release,
    messages,
    remedy,
    strangers,
    unserved_queues,
)
from jobguard.doctor.findings import Finding, failed, passed, run_check, warned
from jobguard.doctor.schedule_mistakes import schedule_mistakes
from jobguard.doctor.schedulers import (
    Facts,
    active_schedule,
    jobs_of_scheduler,
    kept_scheduler,
    of_scheduler,
    often_skipped,
    other_schedulers,
)
from jobguard.doctor.store import (
    CONFIRM_DST,
    check_store,
    clock_change,
    for_an_app,
    guarding_workers,
    latest_verdicts,
    longest_runs,
)
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.inputs.variables import variable
from jobguard.jobs.policy import DEFAULTS, suggest
from jobguard.observe import confirm
from jobguard.observe.facts.beats import Schedulers, schedulers
from jobguard.observe.health.attention import ignored_policies
from jobguard.observe.reader import Reader
from jobguard.observe.wording import named
from jobguard.operate.import_schedules import imported
from jobguard.runs.keys import Keys
from jobguard.runs.records.schedule import RUN_TIME, Unsent
from jobguard.runs.records.worker import Worker
from jobguard.settings import Settings, is_enabled

_KILLS_BODIES = "prefork"


@dataclass(frozen=True, slots=True)
class WorkerReports:
    """What the workers answered and what they have written into the store, each by node name.

    `answered` has their settings. Workers that are `cut_off` guard their tasks, but have no lease and so no
    entry in the store. `elsewhere` describes those with another namespace. `unasked` says why there is no
    remote control, and `busy` are solo workers that have not answered. In both cases, the workers' entries
    stand in for their answers.
    """

    answered: Mapping[str, Mapping[str, Any]]
    tasks: Mapping[str, Iterable[str]]
    guarding: Mapping[str, Worker]
    cut_off: frozenset[str] = frozenset()
    elsewhere: Mapping[str, str] = field(default_factory=dict)
    queues: Mapping[str, frozenset[str]] = field(default_factory=dict)
    unasked: str = ""
    busy: frozenset[str] = frozenset()

    @property
    def nodes(self) -> list[WorkerNode]:
        named = sorted(self.queues.keys() & self.tasks.keys())
        return [WorkerNode(name, self.queues[name], task_names(self.tasks[name])) for name in named]

    def with_entries(self, tasks: Collection[str]) -> WorkerReports:
        """Add the workers that cannot be asked. An entry says only which of `tasks` its worker knows."""
        listed = {
            node: worker
            for node, worker in self.guarding.items()
            if self.unasked or worker.is_unaskable or node in self.busy
        }
        known = {node: worker for node, worker in listed.items() if worker.queues is not None}
        return replace(
            self,
            answered={**{node: {} for node in listed}, **self.answered},
            tasks={
                **{node: list(filter(worker.knows, tasks)) for node, worker in known.items()},
                **self.tasks,
            },
            queues={
                **{node: frozenset(worker.queues or ()) for node, worker in known.items()},
                **self.queues,
            },
        )

    def without_strangers(self, app: Celery, planned: Iterable[ScheduledJob]) -> WorkerReports:
        """Leave out the answers of other projects' workers, because remote control reaches them, too."""
        others = strangers(app, self.tasks, planned) - self.guarding.keys()
        answered = {node: conf for node, conf in self.answered.items() if node not in others}
        return replace(self, answered=answered, cut_off=self.cut_off - others)


def check_app(app: Celery, client: Client) -> Iterator[Finding]:
    another_sends = False
    store_answers = True
    for finding in map(for_an_app, check_store(client)):
        another_sends |= finding.check == "schedulers"
        store_answers &= (finding.check, finding.status) != ("endpoints", "fail")
        yield finding
    store_answers = store_answers and _quorum_answers(client)
    leader = schedulers(client) if store_answers else Schedulers()
    yield from _unset(app)
    yield from _versions()
    yield from _safely("guardable", lambda: _guardable(app))
    yield from _always_eager(app)
    yield from _protocol(app)
    try:
        kept = kept_scheduler(app, leader)
    except (ConfigurationError, ImportError) as error:
        yield failed("schedule", str(error), "correct beat_scheduler")
        kept = str(app.conf.beat_scheduler)
    planned = yield from _check_schedule(app, client, store_answers, kept, leader.unsent)
    yield from schedule_mistakes(app, kept)
    from_broker = broker(app)
    yield from_broker
    broker_answers = from_broker.status != "fail"
    workers = _ask_workers(app, client, store_answers, broker_answers)
    jobs = planned | (jobs_of_scheduler(client, RUN_TIME) if store_answers else {})
    tasks = {name: job.task for name, job in jobs.items()}
    workers = workers.with_entries({*tasks.values(), *app.tasks}).without_strangers(app, planned.values())
    yield from _install(app, workers)
    if broker_answers:
        yield from kombu_release(app)
        yield from _remote_control(app, workers)
        yield from _workers(workers, store_answers)
    yield from _worker_names(Reader(client).records("workers", Worker) if store_answers else ())
    yield from _worker_versions(workers)
    yield from _pools(workers)
    yield from _shutdown(workers)
    yield from escaping_tasks(workers.guarding)
    if store_answers:
        yield from call_limits(app, workers)
    yield from _tasks(tasks, workers)
    if broker_answers:
        yield from unserved_queues(app, workers.nodes, jobs.values())
    facts = Facts(
        workers=workers.answered,
        tasks=tasks,
        broker_answers=broker_answers,
        kept=kept,
        a_beat_leads=bool(leader.leading),
        guarded_since=guarded_since(client, Keys(client.namespace)) if leader.leading else None,
    )
    yield from _safely("schedulers", lambda: other_schedulers(app, facts, one_was_found=another_sends))
    longest = longest_runs(client) if store_answers else {}
    yield from _safely("redelivery", lambda: messages(app, tasks, longest))


def _safely(check: str, look: Callable[[], Iterable[Finding]]) -> Iterator[Finding]:
    """Yield the findings of a check. If it raises, as for a missing package, yield that as a finding."""
    try:
        yield from look()
    except Exception as error:  # noqa: BLE001 - the doctor must continue, whatever a library raises
        yield _cannot_look(check, error)


def _cannot_look(check: str, error: Exception) -> Finding:
    return failed(
        check, f"cannot be inspected: {explained(error)}", remedy(error, "correct the setting it names")
    )


def _quorum_answers(client: Client) -> bool:
    # Members may answer without a quorum, but then they cannot read what is stored.
    try:
        confirm(client)
    except JobguardError:
        return False
    return True


# --- the app and its settings ---------------------------------------------------------------------


def _unset(app: Celery) -> Iterator[Finding]:
    prefix = (getattr(app.conf, "prefix", None) or "").lower()
    keys = {str(key).lower().removeprefix(prefix): key for key in app.conf.keys()}  # noqa: SIM118
    for name in ("endpoints", "namespace"):
        key = keys.get(f"jobguard_{name}")
        if (
            key is None
            or app.conf.get(f"jobguard_{name}") is not None
            or variable(f"JOBGUARD_{name.upper()}")
            # The value may come from a config folder.
            or getattr(Settings.from_app(app), name) != getattr(Settings(), name)
        ):
            continue
        default = getattr(Settings(), name)
        yield warned(
            "settings",
            f"{key} is None, as from an environment variable that is not set: so it is "
            f"{default if isinstance(default, str) else ', '.join(default)}",
            "set the variable here, or leave the setting out",
        )


def _versions() -> Iterator[Finding]:
    if (5, 3, 6) <= celery.VERSION[:3] < (5, 8):
        yield passed("celery", f"Celery {celery.__version__}, Python {sys.version.split()[0]}")
    else:
        yield failed("celery", f"Celery {celery.__version__} is not supported", f'install "{VERSIONS}"')


def _install(app: Celery, workers: WorkerReports) -> Iterator[Finding]:
    """Find out how jobguard is switched on. The task modules are imported, because one of them may do it."""
    if is_enabled(app):
        yield passed("install", "jobguard_enabled is on")
    elif app.steps["worker"] >= STEPS:
        yield passed("install", f"jobguard.install was called on app {app.main or app!r}")
    elif workers.answered and workers.answered.keys() <= workers.guarding.keys() | workers.cut_off:
        yield passed("install", "jobguard is off in this shell, but on in all workers that reply")
    else:
        yield failed(
            "install",
            "jobguard is not switched on, so this app's workers are unguarded",
            "set JOBGUARD_ENABLED=1, or call jobguard.install(app) in the module that creates the app",
        )


def _guardable(app: Celery) -> Iterator[Finding]:
    app.loader.import_default_modules()
    # Some projects add their beat entries only when the app is finalized.
    app.finalize()
    # Wrap all tasks in guards, as a worker does. That changes them, but this process never runs them.
    try:
        wrap_tasks(app, TaskGuard(app))
    except CannotGuard as error:
        yield failed("guardable", str(error), "give the task a class of its own that can be changed")
    else:
        yield passed("guardable", f"{len(app.tasks)} tasks are registered, and jobguard can guard them all")


def _always_eager(app: Celery) -> Iterator[Finding]:
    if app.conf.task_always_eager:
        yield failed(
            "eager",
            "task_always_eager is on, so beat would run the tasks itself, unguarded",
            "use it only in tests; jobguard.testing provides a fake run",
        )


def _protocol(app: Celery) -> Iterator[Finding]:
    if app.conf.task_protocol != 2:
        yield failed(
            "protocol",
            f"task_protocol is {app.conf.task_protocol}. Its messages do not carry the headers a guard needs",
            "set task_protocol = 2, Celery's default",
        )


# --- the schedule -------------------------------------------------------------------------------


def _check_schedule(
    app: Celery, client: Client, store_answers: bool, kept: str, reported: Unsent
) -> Generator[Finding, None, dict[str, ScheduledJob]]:
    """Yield the findings about the schedule, and return its jobs by name; none if it cannot be planned.

    What the leading beat has `reported` is left out, because `check_store` has listed it.
    """
    # Read the stored jobs. Only a beat may create the project's scheduler, because that writes to its tables.
    if kept:
        planned = jobs_of_scheduler(client, kept) if store_answers else {}
        if store_answers:
            with_policy = Settings.from_app(app).jobs.keys() - reported.stale_policies
            yield from of_scheduler(kept, planned, with_policy, latest_verdicts(client))
            yield from run_check("overlap", lambda: often_skipped(latest_verdicts(client)))
        return planned
    try:
        reading = configured(app)
    except ConfigurationError as error:
        yield failed("schedule", str(error), "correct the entry or its policy")
        return {}
    except Exception as error:  # noqa: BLE001 - Celery asks the result backend, which may lack a package
        yield _cannot_look("schedule", error)
        return {}
    planned = reading.jobs
    for name in sorted(reading.unsent.keys() - reported.reasons.keys()):
        text = f"{name} is not sent: {reading.unsent[name]}"
        yield failed("schedule", text, "correct the entry or its policy")
    for name in sorted(reading.stale_policies.difference(reported.stale_policies)):
        text = f"jobguard_jobs names {name!r}, which is not a beat entry; {suggest(name, planned)}"
        yield failed("schedule", text, "correct the name, or remove the policy")
    if (ignored := reading.ignored_policies()) and not reported.ignored_policies:
        concern = ignored_policies(ignored)
        yield warned("schedule", f"{concern.headline}. {concern.text}", concern.fix)
    yield from (passed("beat settings", text) for text in without_effect(app))
    yield from _clock_changes(app, planned)
    if store_answers:
        version = Settings.from_app(app).schedule_version
        yield from run_check("schedule", lambda: active_schedule(client, planned, version))
        yield from run_check("overlap", lambda: often_skipped(latest_verdicts(client)))
        yield from run_check("namespace", lambda: _namespace(app, client, planned))
        yield from run_check("import", lambda: changed_since_import(app, client))
    return planned


def _namespace(app: Celery, client: Client, planned: Mapping[str, ScheduledJob]) -> Iterator[Finding]:
    objection = NamespaceOwner(app, Settings.from_app(app), lambda: planned).objection(client)
    if objection:
        yield failed("namespace", f"a beat of this app refuses to lead: {objection}", "change that setting")
    else:
        yield passed("namespace", f"namespace {client.namespace!r} belongs to this app")


def changed_since_import(app: Celery, client: Client) -> Iterator[Finding]:
    for scheduler in SCHEDULERS:
        known = imported(client, scheduler)
        try:
            present = old_schedules(app, scheduler) if known else []
        except ConfigurationError:
            # The project has removed the old scheduler's package, or its tables.
            continue
        changed = [old.job for old in present if old.digest and known.get(old.job) != old.digest]
        if changed:
            yield warned(
                "import",
                f"{scheduler} has changed since its schedules were imported: {named(changed)}",
                f"repeat the import: celery -A proj jobguard schedules import {scheduler} --yes",
            )


def _clock_changes(app: Celery, planned: Mapping[str, ScheduledJob]) -> Iterator[Finding]:
    chosen = Settings.from_app(app).jobs
    ambiguous = {
        name: note
        for name, job in planned.items()
        if "dst" not in {**chosen.get(DEFAULTS, {}), **chosen.get(name, {})}
        and (note := clock_change(job.times))
    }
    for name, note in sorted(ambiguous.items()):
        yield warned(
            "dst",
            f"{name} ({planned[name].times.text}): {note}",
            f"{CONFIRM_DST}: {policy_line(app, name, dst='once')}",
        )
    if not ambiguous:
        yield passed("dst", "daylight saving time makes no schedule in the code ambiguous")


def policy_line(app: Celery, job: str, **policy: object) -> str:
    """Return a line that sets a job's policy. If it sets JOBGUARD_JOBS, it keeps the present policies."""
    uses_variables = os.environ.get("JOBGUARD_ENABLED") or os.environ.get("JOBGUARD_JOBS")
    if app.conf.get("jobguard_jobs") or not uses_variables:
        return f"jobguard_jobs = {json.dumps({job: policy}, ensure_ascii=False)}"
    jobs = dict(Settings.from_environment().jobs)
    jobs[job] = {**jobs.get(job, {}), **policy}
    return f"JOBGUARD_JOBS={shlex.quote(json.dumps(jobs, ensure_ascii=False))}"


# --- the workers --------------------------------------------------------------------------------


def _ask_workers(app: Celery, client: Client, store_answers: bool, broker_answers: bool) -> WorkerReports:
    guarding = guarding_workers(client) if store_answers else {}
    unasked = why_no_remote_control(app) if broker_answers else ""
    if unasked or not broker_answers:
        return WorkerReports({}, {}, guarding, unasked=unasked)
    try:
        answered = ask(app, "conf", with_defaults=True)
        unlisted = sorted(answered.keys() - guarding.keys())
        serves = ask(app, "registered", unlisted, taskinfoitems=[SERVES], builtins=True)
        # Naming the nodes would end the wait after one answer for each name, but workers may share one.
        tasks, queues = (ask(app, command) if answered else {} for command in ("registered", "active_queues"))
    except Exception as error:  # noqa: BLE001 - each transport has errors of its own
        unasked = why_no_remote_control(app, error) or f"the broker has failed ({explained(error)})"
        return WorkerReports({}, {}, guarding, unasked=unasked)
    return WorkerReports(
        answered=answered,
        tasks=tasks,
        guarding=guarding,
        busy=frozenset(node for node in guarding.keys() - answered.keys() if guarding[node].pool == "solo"),
        cut_off=frozenset(node for node, answer in serves.items() if has_no_lease(answer)),
        elsewhere={
            node: f"{node} uses the namespace {theirs.namespace!r}, and this app {client.namespace!r}"
            for node, answer in serves.items()
            if (theirs := read_serves(answer)) and theirs.namespace != client.namespace
        },
        queues={node: queue_names(answer) for node, answer in queues.items()},
    )


def _remote_control(app: Celery, workers: WorkerReports) -> Iterator[Finding]:
    if not workers.unasked:
        return
    text = f"there is no remote control, because {workers.unasked}"
    if Settings.from_app(app).all_workers_guarded:
        yield passed("remote-control", f"{text}; jobguard_all_workers_guarded lets beats resend without it")
    else:
        yield warned("remote-control", f"{text}. {UNSEEN_WORKERS}", SAY_ALL_GUARDED)


def _workers(workers: WorkerReports, store_answers: bool) -> Iterator[Finding]:
    if workers.unasked:
        if workers.guarding:
            yield passed("workers", f"the store lists {named(workers.guarding)}; others cannot be seen")
        elif store_answers:
            yield warned("workers", "the store lists no worker", "start one, with JOBGUARD_ENABLED=1")
        return
    if not workers.answered:
        text = "no worker answers a ping"
        fix = "start one; if one runs, check that worker_enable_remote_control is on"
        if workers.guarding:
            text += f", although the store lists {named(workers.guarding)}"
            fix = "check that it reaches this broker, and that no task blocks its main process"
        yield warned("workers", text, fix)
        return
    if not store_answers:
        return
    if workers.cut_off:
        yield failed(
            "workers",
            f"{named(workers.cut_off)} cannot reach the store, and so cannot start scheduled runs",
            "check the network, jobguard_endpoints and the login there; the worker's log has the error",
        )
    elsewhere = sorted(workers.answered.keys() & workers.elsewhere.keys())
    for node in elsewhere:
        yield failed(
            "workers", workers.elsewhere[node], "set jobguard_namespace to the same for all beats and workers"
        )
    unguarded = workers.answered.keys() - workers.guarding.keys() - workers.cut_off - set(elsewhere)
    if unguarded:
        yield failed(
            "workers",
            f"jobguard does not guard {named(unguarded)}, so jobs may run twice there",
            "set JOBGUARD_ENABLED=1 there, or call jobguard.install(app), with the same endpoints and "
            "namespace",
        )
    elif (count := len(workers.answered.keys() - workers.busy)) and not workers.cut_off and not elsewhere:
        yield passed(
            "workers", f"{count} {'worker replies and is' if count == 1 else 'workers reply and are'} guarded"
        )
    if workers.busy:
        text = f"the store lists {named(workers.busy)} with the solo pool, which answers only between tasks"
        yield passed("workers", text)


def _worker_names(listed: Iterable[Worker]) -> Iterator[Finding]:
    counts = Counter(worker.worker for worker in listed if not worker.shutting_down)
    if shared := [name for name, count in counts.items() if count > 1]:
        yield warned(
            "worker-names",
            f"several workers are named {named(shared)}, so Celery's remote control cannot tell them apart",
            "give each its own name, as in -n reports@%h; a killed worker is listed until its lease ends",
        )


def _worker_versions(workers: WorkerReports) -> Iterator[Finding]:
    versions = {worker.version for worker in workers.guarding.values()}
    if len(versions) > 1:
        yield warned("worker-versions", f"the workers run jobguard {named(versions)}", "finish the upgrade")


def _pools(workers: WorkerReports) -> Iterator[Finding]:
    """Warn of pools other than prefork, because jobguard cannot kill a task there.

    Such a task may run on after its lease has expired, while another worker starts the same run again. In
    threads and solo, a task that keeps the interpreter busy also stops the renewal of the lease.
    """
    others = {node: worker.pool for node, worker in workers.guarding.items() if worker.pool != _KILLS_BODIES}
    if others:
        yield warned(
            "pools",
            f"tasks cannot be stopped on {named(f'{node} ({pool})' for node, pool in others.items())}. If "
            "one outlives its lease, check() raises and fenced writes fail, but the task keeps running",
            "run scheduled jobs in a prefork worker, or fence their writes (jobguard.fencing)",
        )
    elif workers.guarding:
        yield passed(
            "pools", "all guarded workers use prefork, so a task is stopped before it restarts elsewhere"
        )


def _shutdown(workers: WorkerReports) -> Iterator[Finding]:
    cold = [node for node, worker in workers.guarding.items() if worker.remaps_sigterm]
    if cold:
        yield warned(
            "shutdown",
            f"REMAP_SIGTERM=SIGQUIT is set on {named(cold)}, so a deploy cancels the tasks that outlast "
            "worker_soft_shutdown_timeout. Their runs are lost, and start again only if on_lost allows it",
            "unset it if your platform waits for your longest job; otherwise set on_lost, or use checkpoints",
        )
    elif workers.guarding:
        yield passed(
            "shutdown",
            "on SIGTERM, a worker finishes its tasks and leaves its waiting runs to other workers. jobguard "
            "does not need REMAP_SIGTERM, which would cancel running tasks",
        )


def escaping_tasks(guarding: Mapping[str, Worker]) -> Iterator[Finding]:
    """Warn of tasks that ran without a claim on workers that have jobguard. `guarding` has these workers."""
    tasks = {task for worker in guarding.values() for task in worker.escaping}
    if tasks:
        where = named(node for node, worker in guarding.items() if worker.escaping)
        yield warned(
            "escaping",
            f"{named(tasks)} ran past the guard on {where}: a library calls the task's body directly, so "
            "nothing is claimed, and scheduled runs end as unclaimed",
            "schedule a plain task that calls this one, or accept that such a run is never repeated",
        )


def call_limits(app: Celery, workers: WorkerReports) -> Iterator[Finding]:
    """Report workers that know a task with the option `jobguard`, but would ignore that option.

    There, jobguard is not installed.
    """
    asking = {name for name, task in app.tasks.items() if getattr(task, OPTION, None) is not None}
    # Leave out workers that are cut off, because only an entry in the store says that a worker is guarded.
    known = workers.tasks.keys() - workers.cut_off
    knowing = {node: asking & task_names(workers.tasks[node]) for node in known}
    without = {node: tasks for node, tasks in knowing.items() if tasks and node not in workers.guarding}
    if without:
        yield failed(
            "turns",
            f"{named(without)} would run {named(set().union(*without.values()))} without its limits: "
            "jobguard is not installed there",
            "set JOBGUARD_ENABLED=1 there, or call jobguard.install(app), before you send such a task",
        )
    elif any(knowing.values()):
        yield passed("turns", f"each worker that knows {named(asking)} enforces its limits")


def _tasks(task_by_job: Mapping[str, str], workers: WorkerReports) -> Iterator[Finding]:
    if not workers.tasks or not task_by_job:
        return
    known = {task for tasks in workers.tasks.values() for task in task_names(tasks)}
    unknown = {
        name: task
        for name, task in task_by_job.items()
        # Workers do not list Celery's own tasks.
        if task not in known and not task.startswith("celery.")
    }
    for name, task in sorted(unknown.items()):
        yield failed(
            "tasks",
            f"{name}: no responding worker knows task {task}",
            "import its module in the workers (imports, include), or correct the schedule",
        )
    if not unknown:
        yield passed("tasks", "every job's task is registered on a worker")
