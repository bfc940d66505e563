"""The database of the demonstration's user, in which each row is an e-mail that was sent.

Invariant: no constraint forbids a duplicate. A second e-mail must show, because these rows decide whether the
demonstration has succeeded.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

from sqlalchemy import (
    Column,
    Connection,
    Engine,
    Integer,
    MetaData,
    String,
    Table,
    create_engine,
    event,
    insert,
    select,
)

# In alphabetical order, because the digest's checkpoint is the last address.
RECIPIENTS = ("ada@example.org", "barbara@example.org", "edsger@example.org", "grace@example.org")
FIRST_SENDER = "digest@example.org"

metadata = MetaData()

emails = Table(
    "emails",
    metadata,
    Column("id", Integer, primary_key=True),
    Column("occurrence", String, nullable=False),
    Column("recipient", String, nullable=False),
    Column("sender", String, nullable=False),
    Column("attempt", Integer, nullable=False),
    Column("fencing_token", Integer, nullable=False),
    Column("worker", String, nullable=False),
    Column("sent_at", String, nullable=False),
)

senders_seen = Table(
    "senders_seen",
    metadata,
    Column("id", Integer, primary_key=True),
    Column("worker", String, nullable=False),
    Column("sender", String, nullable=False),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Email:
    """One e-mail in the outbox. `occurrence` names the run that sent it."""

    occurrence: str
    recipient: str
    sender: str
    attempt: int
    fencing_token: int
    worker: str


def open_outbox(path: Path) -> Engine:
    """Open or create the SQLite file at `path`. Writers wait up to ten seconds for each other."""
    engine = create_engine(f"sqlite:///{path}", connect_args={"timeout": 10.0})

    @event.listens_for(engine, "connect")
    def own_transactions(dbapi, _record) -> None:  # type: ignore[no-untyped-def]
        dbapi.isolation_level = None

    @event.listens_for(engine, "begin")
    def begin(connection: Connection) -> None:
        connection.exec_driver_sql("BEGIN IMMEDIATE")

    metadata.create_all(engine)
    return engine


def send(tx: Connection, email: Email) -> None:
    """Write an e-mail into the outbox, in the caller's transaction. This stands for sending it."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds")
    tx.execute(insert(emails).values(**asdict(email), sent_at=now))


def sent(tx: Connection, occurrence: str | None = None) -> list[Email]:
    """Return the e-mails of the run `occurrence`, or of all runs, in the order in which they were sent."""
    columns = [column for column in emails.c if column.name not in ("id", "sent_at")]
    query = select(*columns).order_by(emails.c.id)
    if occurrence is not None:
        query = query.where(emails.c.occurrence == occurrence)
    return [Email(**row) for row in tx.execute(query).mappings()]


def note_sender(tx: Connection, worker: str, sender: str) -> None:
    tx.execute(insert(senders_seen).values(worker=worker, sender=sender))


def workers_that_saw(tx: Connection, sender: str) -> set[str]:
    query = select(senders_seen.c.worker).where(senders_seen.c.sender == sender)
    return set(tx.execute(query).scalars())


@contextmanager
def reading(path: Path) -> Iterator[Connection]:
    """Open the outbox for one transaction, to read what was sent."""
    engine = open_outbox(path)
    try:
        with engine.begin() as tx:
            yield tx
    finally:
        engine.dispose()
