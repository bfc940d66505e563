"""Run the migrations in the app's database. The longer file that `flask db init` writes works, too."""

from alembic import context
from flask import current_app

migrate = current_app.extensions["migrate"]


def write_no_empty_migration(_context, _revision, scripts):
    if getattr(context.config.cmd_opts, "autogenerate", False) and scripts[0].upgrade_ops.is_empty():
        scripts.clear()
        print("No changes in schema detected.")


with migrate.db.engine.connect() as connection:
    context.configure(
        connection=connection,
        target_metadata=migrate.db.metadata,
        process_revision_directives=write_no_empty_migration,
    )
    with context.begin_transaction():
        context.run_migrations()
