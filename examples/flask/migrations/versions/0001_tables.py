"""Create the shop's tables, and jobguard's table of guards."""

import sqlalchemy as sa
from alembic import op

revision = "0001"
down_revision = None


def upgrade():
    op.create_table(
        "order",
        sa.Column("id", sa.Integer(), primary_key=True),
        sa.Column("placed", sa.DateTime(timezone=True), nullable=False),
    )
    op.create_table(
        "digest",
        sa.Column("due", sa.DateTime(timezone=True), primary_key=True),
        sa.Column("orders", sa.Integer(), nullable=False),
    )
    exact_name = sa.String(255).with_variant(sa.String(255, collation="utf8mb4_bin"), "mysql", "mariadb")
    op.create_table(
        "jobguard_guards",
        sa.Column("resource", exact_name, primary_key=True),
        sa.Column("cluster", sa.String(20), nullable=False),
        sa.Column("token", sa.BigInteger(), nullable=False),
    )


def downgrade():
    for table in ("jobguard_guards", "digest", "order"):
        op.drop_table(table)
