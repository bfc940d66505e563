"""Create a node's file: its log, its votes, its state and the state's history.

Revision ID: 0001
Revises:
"""

import sqlalchemy as sa
from alembic import op

revision = "0001"
down_revision = None
branch_labels = None
depends_on = None

# These bytes spell "jobg". They distinguish a node's file from any other SQLite database.
APPLICATION_ID = 0x6A6F6267


def upgrade() -> None:
    op.create_table(
        "log",
        sa.Column("index", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("term", sa.Integer, nullable=False),
        sa.Column("kind", sa.Integer, nullable=False),
        sa.Column("data", sa.LargeBinary, nullable=False),
        sa.Column("checksum", sa.Integer, nullable=False),
    )
    op.create_table(
        "history",
        sa.Column("mod_revision", sa.Integer, primary_key=True),
        sa.Column("sub", sa.Integer, primary_key=True),
        sa.Column("key", sa.LargeBinary, nullable=False),
        sa.Column("value", sa.LargeBinary, nullable=False),
        sa.Column("create_revision", sa.Integer, nullable=False),
        sa.Column("version", sa.Integer, nullable=False),
        sa.Column("lease", sa.Integer, nullable=False),
        sa.Column("checksum", sa.Integer, nullable=False),
        sqlite_with_rowid=False,
    )
    op.create_index("history_key", "history", ["key", "mod_revision", "sub"])
    op.create_table(
        "live",
        sa.Column("key", sa.LargeBinary, primary_key=True),
        sa.Column("value", sa.LargeBinary, nullable=False),
        sa.Column("create_revision", sa.Integer, nullable=False),
        sa.Column("mod_revision", sa.Integer, nullable=False),
        sa.Column("version", sa.Integer, nullable=False),
        sa.Column("lease", sa.Integer, nullable=False),
        sa.Column("sub", sa.Integer, nullable=False),
        sa.Column("checksum", sa.Integer, nullable=False),
        sqlite_with_rowid=False,
    )
    # Triggers save half a millisecond under load for each statement of the writer, and pass on half as many
    # values. And no statement can forget to do this.
    op.execute(
        "CREATE TRIGGER live_put AFTER INSERT ON history WHEN NEW.version > 0 BEGIN"
        " INSERT OR REPLACE INTO live"
        " (key, value, create_revision, mod_revision, version, lease, sub, checksum)"
        " VALUES (NEW.key, NEW.value, NEW.create_revision, NEW.mod_revision,"
        " NEW.version, NEW.lease, NEW.sub, NEW.checksum); END"
    )
    op.execute(
        "CREATE TRIGGER live_delete AFTER INSERT ON history WHEN NEW.version = 0 BEGIN"
        " DELETE FROM live WHERE key = NEW.key; END"
    )
    op.create_table(
        "leases",
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("ttl", sa.Integer, nullable=False),
        sa.Column("checksum", sa.Integer, nullable=False),
    )
    op.create_table(
        "meta",
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("cluster_id", sa.Text),
        sa.Column("member_id", sa.Text),
        sa.Column("name", sa.Text),
        sa.Column("initial_members", sa.Text),
        sa.Column("boot", sa.Integer, nullable=False),
        sa.Column("term", sa.Integer, nullable=False),
        sa.Column("voted_for", sa.Text),
        sa.Column("base_index", sa.Integer, nullable=False),
        sa.Column("base_term", sa.Integer, nullable=False),
        sa.Column("applied_index", sa.Integer, nullable=False),
        sa.Column("revision", sa.Integer, nullable=False),
        sa.Column("compact_revision", sa.Integer, nullable=False),
        sa.Column("swept_revision", sa.Integer, nullable=False),
        sa.Column("checksum", sa.Integer, nullable=False),
    )
    op.execute(f"PRAGMA application_id = {APPLICATION_ID}")
