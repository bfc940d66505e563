"""Kill a worker and then the scheduler in the middle of long jobs, and see what becomes of the runs.

     0 s   the long jobs are due, and the only worker has room for half of them. Then a second worker starts.
    55 s   the first worker is killed
    59 s   the leading scheduler is killed
    60 s   the short jobs are due
    65 s   the long jobs end

The bodies' ledger says which work was done. A system's own records only tell stuck runs from lost ones.
The systems are idle most of the time, so they all go through this side by side.
"""

import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from benchmarks.apps.scenario import SECOND_WAVE_S, Entry
from benchmarks.plan import Plan
from benchmarks.report import Cell, cell, section, table
from benchmarks.session import Session
from benchmarks.systems import (
    Deployment,
    Jobguard,
    Oban,
    PlainCelery,
    Process,
    Procrastinate,
    Records,
    Redbeat,
    System,
    ready_before_due,
    sleep_until,
)

WORKER_DIES_S, SCHEDULER_DIES_S = SECOND_WAVE_S - 5, SECOND_WAVE_S - 1
SYSTEMS = (
    System("jobguard", Jobguard),
    System('jobguard with `"on_lost": "rerun"`', Jobguard, reruns=True),
    System("plain Celery", PlainCelery),
    System("Celery with redbeat", Redbeat),
    System("Procrastinate", Procrastinate),
    System("Procrastinate with a job that retries stalled jobs each minute", Procrastinate, reruns=True),
    System("Oban", Oban),
)


@dataclass(frozen=True, kw_only=True)
class Fate:
    """What became of a wave of runs. Each run is done, doubled, stuck or lost."""

    done: int  # its body reached the end once
    doubled: int  # more than once
    stuck: int  # never, and the system still holds the run
    lost: int  # never, and the system no longer holds the run
    repeated: int  # runs that are done, but whose body had to begin again
    reported: int  # lost runs that the system itself records as not done
    reported_after_s: float | None  # from the kill until the last of those records
    recovered_after_s: float | None  # from the kill until the last body began; None if work is missing


def fate(jobs: Collection[int], entries: Sequence[Entry], records: Records, killed_at: float) -> Fate:
    starts = [each for each in entries if each.job in jobs and each.event == "began"]
    began = Counter(each.job for each in starts)
    ended = Counter(each.job for each in entries if each.event == "ended")
    missing = [job for job in jobs if not ended[job]]
    lost = [job for job in missing if job not in records.held]
    reported = [records.given_up[job] - killed_at for job in lost if job in records.given_up]
    return Fate(
        done=sum(ended[job] == 1 for job in jobs),
        doubled=sum(ended[job] > 1 for job in jobs),
        stuck=len(missing) - len(lost),
        lost=len(lost),
        repeated=sum(ended[job] == 1 and began[job] > 1 for job in jobs),
        reported=len(reported),
        reported_after_s=max(reported, default=None),
        recovered_after_s=None if missing else max(0.0, *(each.at - killed_at for each in starts)),
    )


def measure(session: Session, systems: Sequence[System], plan: Plan) -> dict[str, tuple[Fate, Fate]]:
    """Return each system's fate of the long jobs, and of the short ones."""
    with ready_before_due(session, systems, plan.crash_jobs, _start) as started:
        due = started[0][0].scenario.due
        for deployment, _ in started:
            _add_second_worker(deployment, due + WORKER_DIES_S - 1)
        for deployment, (_, scheduler) in started:
            deployment.wait(deployment.is_ready, "the second worker", due + WORKER_DIES_S - 1)
            if not deployment.leads(scheduler):
                raise SystemExit(f"{deployment.system.name}: the first scheduler no longer leads.")
        worker_died = _kill([(each, worker) for each, (worker, _) in started], due + WORKER_DIES_S)
        scheduler_died = _kill(
            [(each, scheduler) for each, (_, scheduler) in started], due + SCHEDULER_DIES_S
        )
        if scheduler_died >= due + SECOND_WAVE_S:
            raise SystemExit("The schedulers were killed too late. Repeat this on a quieter machine.")
        sleep_until(scheduler_died + plan.crash_wait_s)
        return {each.system.name: _count(each, worker_died, scheduler_died) for each, _ in started}


def _start(deployment: Deployment, until: float) -> tuple[Process, Process]:
    """Return the worker and the scheduler that will be killed."""
    deployment.configure(crash=True)
    scheduler = deployment.start_scheduler()
    deployment.wait(lambda: deployment.is_ready() and deployment.leads(scheduler), "a leader", until)
    worker = deployment.start_worker(deployment.scenario.jobs // 2)
    if deployment.has_standby:
        deployment.start_scheduler()
    deployment.wait(deployment.is_ready, "its processes", until)
    return worker, scheduler


def _add_second_worker(deployment: Deployment, until: float) -> None:
    """It has room for all long jobs and one more, so that no recovery waits for a free place."""
    scenario = deployment.scenario
    deployment.wait(lambda: len(scenario.entries()) >= scenario.jobs // 2, "the long jobs", until)
    deployment.start_worker(scenario.jobs + 1)


def _kill(victims: Sequence[tuple[Deployment, Process]], when: float) -> float:
    sleep_until(when)
    for deployment, process in victims:
        deployment.kill(process)
    return time.time()


def _count(deployment: Deployment, worker_died: float, scheduler_died: float) -> tuple[Fate, Fate]:
    deployment.check_processes()
    # In this order, a run that ends right now is done. In the other order, it would be lost.
    scenario, records, entries = deployment.scenario, deployment.records(), deployment.scenario.entries()
    return (
        fate(scenario.first_wave, entries, records, worker_died),
        fate(scenario.second_wave, entries, records, scheduler_died),
    )


def report(plan: Plan, fates: Mapping[str, tuple[Fate, Fate]]) -> str:
    heads, jobs = ("", "done", "doubled", "stuck", "lost", "recovered after"), plan.crash_jobs
    return section(
        "A crash",
        f"A worker and, {SCHEDULER_DIES_S - WORKER_DIES_S} s later, the first scheduler are killed with "
        "`kill -9`. They do not come back, as if their hosts had died. A second worker is running, and so is "
        "a second scheduler, except in plain Celery, which allows only one. Each system has its defaults, "
        f"unless its line says otherwise. This happens once, and the runs are counted "
        f"{plan.crash_wait_s:.0f} s later.",
        "A run is *done* if its body reached the end once, and *doubled* if it did so more often. All other "
        "runs are work that was not done. They are *stuck* if the system may still do them, and *lost* if it "
        "will not. A system has *recovered* when the last body begins, counted from the kill.",
        f"**The worker dies.** {jobs} long jobs were due, and it was running {jobs // 2} of them. A Celery "
        "worker had also prefetched the others.",
        table(heads, [(name, *_cells(long)) for name, (long, _) in fates.items()]),
        "By their defaults, Oban repeats a stuck run five minutes after it began, and Celery on Redis "
        "redelivers a prefetched message after an hour. Procrastinate leaves this to a job that you write.",
        f"**The scheduler dies**, at a bad moment: one second before {jobs} short jobs are due.",
        table(heads, [(name, *_cells(short)) for name, (_, short) in fates.items()]),
        "Celery's own beat catches up when you restart it, and redbeat when the dead beat's lock expires, "
        "after 25 minutes. In Procrastinate, every worker also schedules. In Oban, any worker may become the "
        "leader. Version 0.7.0 stores its lease for 3 s, but renews it every 15 s. So two processes can lead "
        "at once and double the runs, and its lines in both tables depend on chance.",
    )


def _cells(fate: Fate) -> tuple[Cell, ...]:
    repeated = f" ({fate.repeated} began twice)" if fate.repeated else ""
    reported = f" ({fate.reported} reported after {cell(fate.reported_after_s)} s)" if fate.reported else ""
    recovered = "not recovered" if fate.recovered_after_s is None else f"{cell(fate.recovered_after_s)} s"
    return f"{fate.done}{repeated}", fate.doubled, fate.stuck, f"{fate.lost}{reported}", recovered
