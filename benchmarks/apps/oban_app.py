"""The jobs for Oban: a worker class for each, because a class has only one schedule."""

import asyncio
from datetime import UTC, datetime

from oban import worker
from oban._scheduler import Scheduler

from benchmarks.apps.scenario import Scenario

scenario = Scenario.of_this_process()

# Oban wakes up at UTC's whole minutes in any time zone. So its scheduler, and only that, gets the shifted
# clock. If this line ever has no effect, the jobs begin at the wrong time, and the benchmark fails.
Scheduler._now = lambda _: datetime.now(UTC) + scenario.shift


class Body:
    job: int

    async def process(self, _: object) -> None:
        if seconds := scenario.begin(self.job):
            await asyncio.sleep(seconds)
        scenario.end(self.job)


for job, due in scenario.schedule().items():
    worker(cron=f"{due.minute} {due.hour} * * *")(type(f"Job{job}", (Body,), {"job": job}))
