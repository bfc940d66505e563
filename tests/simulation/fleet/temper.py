"""What kind of history it is. A planted bug names the kind that it needs, so that few histories show it."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.simulation.fleet.project import PlannedJob
    from tests.simulation.fleet.tasks import PlannedTask


@dataclass(frozen=True, slots=True)
class Temper:
    """Whatever is empty here is left to the seed."""

    faults: tuple[str, ...] = ()
    pause_s: float = 0.0  # between two faults, on average
    step: str = ""  # a part of the name of each step at which a process may die
    broker: str = ""
    habits: tuple[str, ...] = ()  # of all tasks
    options: Mapping[str, Any] = field(default_factory=dict)  # of all tasks
    policy: Mapping[str, Any] = field(default_factory=dict)  # of all jobs in the code
    message: Mapping[str, Any] = field(default_factory=dict)  # options of their messages
    every_s: int = 0
    schedulers: tuple[str, ...] = ("jobguard",)  # taken in turn; the others are in own_schedulers.py

    def task(self, task: PlannedTask) -> PlannedTask:
        name = f"{task.name.partition('-')[0]}-chosen" if self.habits else task.name
        options = {**task.options, **self.options}
        return replace(task, name=name, habits=self.habits or task.habits, options=options)

    def job(self, job: PlannedJob) -> PlannedJob:
        return replace(
            job,
            policy={**job.policy, **self.policy},
            options={**job.options, **self.message},
            every_s=self.every_s or job.every_s,
        )


ANY = Temper(schedulers=("jobguard", "reads", "jobguard", "jobguard", "sends", "jobguard"))
STORM = replace(ANY, pause_s=1.0)  # most defects need several faults at once
