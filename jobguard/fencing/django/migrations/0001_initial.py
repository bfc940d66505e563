"""Create the table of guards."""

from typing import Any

from django.db import migrations, models

from jobguard.fencing import make_names_exact


def _make_names_exact(_: object, schema_editor: Any) -> None:
    """A field's `db_collation` would apply to every kind of database, and only MySQL's need this one."""
    if schema_editor.connection.vendor == "mysql":
        schema_editor.execute(make_names_exact("jobguard_guards"))


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True
    operations = [
        migrations.CreateModel(
            name="Guard",
            fields=[
                ("resource", models.CharField(max_length=255, primary_key=True, serialize=False)),
                ("cluster", models.CharField(max_length=20)),
                ("token", models.BigIntegerField()),
            ],
            options={"db_table": "jobguard_guards", "default_permissions": ()},
        ),
        migrations.RunPython(
            _make_names_exact, migrations.RunPython.noop, atomic=False, hints={"model_name": "guard"}
        ),
    ]
