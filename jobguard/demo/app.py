"""The Celery app of the demonstration: a digest, a fan-out, a night, and the two lines that add jobguard.

It looks like a user's own module, so it imports neither the store nor the web UI.
"""

import os
import socket
import time
from functools import cache
from pathlib import Path

from celery import Celery
from celery.signals import worker_process_init
from sqlalchemy import Engine

import jobguard
from jobguard.demo import outbox
from jobguard.fencing.sqlalchemy import create_guards, fence

PROCFILE_STORES = "http://127.0.0.1:2379,http://127.0.0.1:2381,http://127.0.0.1:2383"

app = Celery("jobguard_demo", broker=os.environ.get("JOBGUARD_DEMO_BROKER", "redis://127.0.0.1:6390/0"))
app.conf.beat_schedule = {
    "digest": {"task": "send_digest", "schedule": float(os.environ.get("JOBGUARD_DEMO_PERIOD", "10"))},
    "reminders": {"task": "send_reminders", "schedule": 25},
    # A night lasts a minute here. All three jobs are due at once, and the policy `after` puts them in order.
    **{job: {"task": "close_the_books", "schedule": 60} for job in ("billing", "invoices", "report")},
}
# The digest fences its writes. So two runs may overlap, and a run may be repeated even if it is lost before
# its first checkpoint. Every run of the last minute is caught up, however long no beat led.
app.conf.jobguard_jobs = {
    "digest": {"on_lost": {"rerun": 5}, "overlap": "allow", "catch_up": {"all": 10}, "start_deadline": 60},
    "reminders": {"on_lost": "rerun", "subtasks_timeout": 30},
    "billing": {"on_lost": "rerun"},
    "invoices": {"on_lost": "rerun", "after": ["billing"]},
    "report": {"on_lost": "rerun", "after": ["invoices"]},
}
# By default, Redis keeps the messages of a killed worker for an hour before it delivers them again.
app.conf.broker_transport_options = {"visibility_timeout": 8}
app.conf.broker_connection_retry_on_startup = True
# There are no results, so Celery need not add its clean-up job.
app.conf.result_expires = None

app.conf.jobguard_enabled = True
app.conf.jobguard_endpoints = os.environ.get("JOBGUARD_ENDPOINTS", PROCFILE_STORES).split(",")


@app.task(name="send_digest")  # type: ignore[untyped-decorator]
def send_digest() -> int:
    """Send this run's digest to each recipient, and resume after a crash. Return how many were left."""
    run = jobguard.current()
    occurrence = f"{run.job} {run.nominal_time:%H:%M:%S}"
    left = [recipient for recipient in outbox.RECIPIENTS if recipient > (run.last_checkpoint or "")]
    total = len(outbox.RECIPIENTS)
    for done, recipient in enumerate(left, start=total - len(left) + 1):
        deliver(run, occurrence, recipient)
        run.checkpoint(recipient, done=done, total=total)
    return len(left)


def deliver(run: jobguard.Run, occurrence: str, recipient: str) -> None:
    """Send one e-mail, slowly. Raises Fenced if a newer attempt of this run has taken over."""
    time.sleep(float(os.environ.get("JOBGUARD_DEMO_SECONDS_PER_EMAIL", "0.5")))
    with outbox_engine().begin() as tx:
        fence(tx, f"outbox/{occurrence}", run)
        # The attempt before may have died between its last e-mail and the checkpoint. Only the last e-mail is
        # looked at, so a run that started from the beginning would show in the outbox.
        if recipient in [email.recipient for email in outbox.sent(tx, occurrence)[-1:]]:
            return
        outbox.send(
            tx,
            outbox.Email(
                occurrence=occurrence,
                recipient=recipient,
                sender=configuration().get("sender", outbox.FIRST_SENDER),
                attempt=run.attempt,
                fencing_token=run.fencing_token,
                worker=worker_name(),
            ),
        )


@app.task(name="send_reminders")  # type: ignore[untyped-decorator]
def send_reminders() -> None:
    """Fan out, as in plain Celery. jobguard counts the subtasks."""
    for user in range(24):
        send_reminder.delay(user)


@app.task(name="send_reminder", acks_late=True, time_limit=5)  # type: ignore[untyped-decorator]
def send_reminder(user: int) -> None:
    # This stands for a slow mail server.
    time.sleep(0.4)


@app.task(name="close_the_books")  # type: ignore[untyped-decorator]
def close_the_books() -> None:
    time.sleep(1.0)


@cache
def outbox_engine() -> Engine:
    engine = outbox.open_outbox(Path(os.environ.get("JOBGUARD_DEMO_OUTBOX", ".demo/outbox.sqlite")))
    create_guards(engine)
    return engine


@cache
def configuration() -> jobguard.Config:
    return jobguard.Config("digest", client=jobguard.client())


def worker_name() -> str:
    return os.environ.get("JOBGUARD_DEMO_NAME", socket.gethostname())


@worker_process_init.connect  # type: ignore[untyped-decorator]
def follow_configuration(**_: object) -> None:
    """Write each sender address into the outbox, to prove that this worker has the new configuration.

    Include the present one, because this process may have started after the change.
    """

    def note(key: str, value: object) -> None:
        if key == "sender":
            with outbox_engine().begin() as tx:
                outbox.note_sender(tx, worker_name(), str(value))

    configuration().on_change(note)
    note("sender", configuration().get("sender", outbox.FIRST_SENDER))
