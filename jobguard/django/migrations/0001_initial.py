"""Create no table. A deploy that runs `migrate` only when needed must still create the permissions."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True

    operations = (
        migrations.CreateModel(
            name="Job",
            fields=[
                (
                    "id",
                    models.AutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID"),
                )
            ],
            options={
                "managed": False,
                "base_manager_name": "objects",
                "default_permissions": (),
                "permissions": (
                    ("view", "Viewer: can see all jobs, with their arguments and errors"),
                    ("operate", "Operator: can run, pause, stop and change jobs"),
                    ("administer", "Admin: can also have any task run, and roll back a deploy"),
                ),
            },
        ),
    )
