"""Keep Alembic from dropping the fencing records that are in the database's default schema.

A project has `MetaData(schema="shop")`, and has used `create_guards`. If it now calls `guard_table`, its
metadata has shop.jobguard_guards, and Alembic takes the table with the records for a leftover.
"""

from functools import cache
from typing import Any

from alembic import util
from alembic.autogenerate import comparators
from alembic.operations.ops import DropTableOp, UpgradeOps


@cache
def never_drop(name: str) -> None:
    """Leave the DROP of this table in the default schema out of all migrations that are generated."""

    def remove_drop(_context: object, upgrade: UpgradeOps, _schemas: object) -> None:
        upgrade.ops[:] = [step for step in upgrade.ops if not _drops(step, name)]

    # It must follow Alembic's own comparisons. Before Alembic 1.18, it does so without a priority.
    priorities = getattr(util, "DispatchPriority", None)
    order: dict[str, Any] = {"priority": priorities.LAST} if priorities else {}
    comparators.dispatch_for("schema", **order)(remove_drop)


def _drops(step: object, name: str) -> bool:
    return isinstance(step, DropTableOp) and (step.schema, step.table_name) == (None, name)
