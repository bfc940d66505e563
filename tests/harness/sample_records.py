"""Write records like those of locks and runs, for tests of the web UI and the CLI."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from types import ModuleType
from typing import Any

import msgspec

from jobguard import Client
from jobguard.etcd.txn import put_op
from jobguard.observe import JobHealth
from jobguard.observe.problems import KINDS
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys, Occurrence
from jobguard.runs.records.encoding import Record, encode
from jobguard.runs.records.run import Active, Attempt, Done, Open, Verdict
from jobguard.runs.records.worker import RejectedDelivery, Worker

NOW = datetime.now(UTC).replace(microsecond=0)
"""When the present test began."""
NOT_SOON = f"30 2 1 {(NOW.month + 5) % 12 + 1} *"
"""The crontab of a job that is due in half a year, and so never during a test."""


def renew_now() -> None:
    """Set NOW to the present, also in the modules that have imported it."""
    now = datetime.now(UTC).replace(microsecond=0)
    for module in _modules_with_now(len(sys.modules)):
        module.NOW = now  # type: ignore[attr-defined]


@lru_cache(maxsize=1)
def _modules_with_now(_imported: int) -> list[ModuleType]:
    ours = [module for name, module in [*sys.modules.items()] if name.startswith("tests.")]
    return [module for module in ours if vars(module).get("NOW") is NOW]


def put(client: Client, key: bytes, record: Record, lease: int = 0) -> None:
    client.put(key, encode(record), lease)


def occurrence(job: str, seconds_ago: float = 0) -> Occurrence:
    return Occurrence(job, NOW - timedelta(seconds=seconds_ago))


@contextmanager
def queue(client: Client, name: str, contenders: int = 1) -> Iterator[None]:
    """Make several contenders for the lock `name`, each on a lease of its own. The first one holds it."""
    leases = [client.grant(600).id for _ in range(contenders)]
    for number, lease in enumerate(leases):
        value = f'{{"host":"host-{number}","pid":{100 + number},"since":"2026-11-24T02:00:00.000Z"}}'
        client.put(client.key("locks", name, f"{lease:x}", f"nonce{number}"), value, lease)
    yield
    for lease in leases:
        client.revoke(lease)


def worker(client: Client, pool: str, *, lease: int) -> None:
    """Write the record of the worker that has the runs of `run_of`."""
    told = Worker(worker="celery@w1", host="worker-1", pid=4200, since=NOW, pool=pool)
    put(client, Keys(client.namespace).worker(told.worker), told, lease)


def run_of(client: Client, job: str, *, n: int = 1, lease: int) -> Occurrence:
    """Write the records of a run whose body is running, with its claim on the worker's lease."""
    keys, run = Keys(client.namespace), occurrence(job, 5)
    active = Active(
        n=n, r=0, host="worker-1", pid=4242, nonce="x", since=NOW, worker="celery@w1", task_id=f"4711-{n}"
    )
    opened = Open(n=n, r=0, job=job, nominal=run.nominal, task="tasks.digest", published=1)
    put(client, keys.open(run), opened)
    client.txn(
        success=[put_op(keys.active(run), encode(active), lease), put_op(keys.running(run), encode(active))]
    )
    put(client, keys.attempt(run, n), Attempt(**msgspec.structs.asdict(active)))
    return run


def done(job: str, seconds_ago: float, verdict: Verdict = Verdict.RAN, reason: str = "") -> Done:
    run = occurrence(job, seconds_ago)
    ran = verdict in (Verdict.RAN, Verdict.FAILED)
    return Done(
        job=job,
        nominal=run.nominal,
        verdict=verdict,
        nonce="n",
        finished=run.nominal + timedelta(seconds=2),
        reason=reason,
        task="tasks.digest",
        n=1,
        host="worker-1" if ran else "",
        pid=4242 if ran else 0,
        token=77 if ran else 0,
        started=run.nominal if ran else None,
    )


def health(job: str, state: str, **facts: Any) -> JobHealth:
    """Return the health of a job. If `state` names a kind of problem, the job has that problem."""
    plain = JobHealth(job=job, state=state)
    return msgspec.structs.replace(
        plain.having(KINDS[state], "") if state in KINDS else plain,
        **{"detail": facts.get("error", "")} | facts,
    )


def ended(client: Client, *records: Done) -> None:
    for each in records:
        put(client, Keys(client.namespace).done(each.occurrence), each)


def rejected(
    client: Client,
    run: Occurrence,
    *,
    slot: int = 0,
    seconds_ago: float = 0,
    token: int = 77,
    reason: str = "running",
) -> None:
    """Record that worker-2 rejected a second delivery of `run`, because worker-1 runs it."""
    keys = Keys(client.namespace)
    told = RejectedDelivery(
        job=run.job,
        nominal=run.nominal,
        n=1,
        task_id="4711",
        reason=reason,
        text="already running on worker-1 pid 4242",
        at=NOW - timedelta(seconds=seconds_ago),
        worker="celery@w2",
        host="worker-2",
        pid=99,
        token=token,
        holder_host="worker-1",
        holder_pid=4242,
        holder_worker="celery@w1",
    )
    put(client, keys.refusal("celery@w2", slot), told, client.grant(600).id)


DUPLICATE_ROW = (
    'IntegrityError: (psycopg2.errors.UniqueViolation) duplicate key violates unique constraint "email_key"\n'
    "DETAIL:  Key (id)=(7) already exists.\n\n"
    "[SQL: INSERT INTO customer (name, iban) VALUES (%(name)s, %(iban)s)]\n"
    "[parameters: {'name': 'Zoe Example', 'iban': 'DE02120300000000202051'}]\n"
    "(Background on this error at: https://sqlalche.me/e/20/gkpj)"
)
"""An error of several lines, as SQLAlchemy words it."""

ANN = Actor(by="ann", via="test", reason="asked for")
