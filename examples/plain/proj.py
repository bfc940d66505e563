"""A Celery project with one scheduled job, and the line that makes it start once."""

import os
import uuid

from celery import Celery
from sqlalchemy import create_engine, text

import jobguard
from jobguard.fencing.sqlalchemy import create_guards, fence

REDIS = os.environ.get("REDIS_URL", "redis://127.0.0.1:6379/0")

app = Celery("proj", broker=REDIS, backend=REDIS)
app.conf.beat_schedule = {"digest": {"task": "proj.send_digest", "schedule": 10.0}}

# The store is http://127.0.0.1:2379, unless JOBGUARD_ENDPOINTS or a config folder names another.
app.conf.jobguard_enabled = True

# If the worker dies, start the run again. This is safe, because fencing rejects late writes.
app.conf.jobguard_jobs = {"digest": {"on_lost": "rerun"}}


def outbox():
    """Open the database that the digest writes to. Each run opens its own, because the worker forks."""
    engine = create_engine(f"sqlite:///{os.environ.get('OUTBOX', 'outbox.db')}")
    with engine.begin() as tx:
        create_guards(tx)
        tx.execute(text("create table if not exists outbox (run text primary key, worker text)"))
    return engine


@app.task(name="proj.send_digest")
def send_digest():
    """Send the digest of this run. Its reruns and repeats have the same key, so they send no second one."""
    with outbox().begin() as tx:
        try:
            run = jobguard.current()
        except jobguard.NotGuarded:
            # jobguard is switched off, or the task was called by hand.
            key = str(uuid.uuid4())
        else:
            # First in the transaction: from here on, an earlier attempt that still runs cannot write.
            fence(tx, "digest", run)
            key = run.key
        tx.execute(
            text("insert or ignore into outbox values (:run, :worker)"),
            {"run": key, "worker": os.uname().nodename},
        )
