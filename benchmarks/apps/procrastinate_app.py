"""The jobs for Procrastinate: one async task with many schedules."""

import asyncio
from datetime import UTC

from procrastinate import App, PsycopgConnector

from benchmarks.apps.scenario import Scenario

CONNECTIONS = 9  # for short jobs, its manual advises one more than the concurrency

scenario = Scenario.of_this_process()
app = App(connector=PsycopgConnector(conninfo=scenario.server, min_size=CONNECTIONS, max_size=CONNECTIONS))


@app.task(name="body")  # type: ignore[untyped-decorator]
async def body(timestamp: int, job: int) -> None:
    if seconds := scenario.begin(job):
        await asyncio.sleep(seconds)
    scenario.end(job)


async def retry_stalled(timestamp: int) -> None:
    for stalled in await app.job_manager.get_stalled_jobs():
        await app.job_manager.retry_job(stalled)


for job, due in scenario.schedule().items():
    with_seconds = f"{due.astimezone(UTC):%M %H * * * %S}"
    app.periodic(cron=with_seconds, periodic_id=str(job), task_kwargs={"job": job})(body)
if scenario.reruns:  # its manual's recipe, but each minute instead of every ten
    app.periodic(cron="* * * * *")(app.task(queueing_lock="retry_stalled")(retry_stalled))
