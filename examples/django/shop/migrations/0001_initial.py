"""The table of sent digests."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = [
        migrations.CreateModel(
            name="Sent",
            fields=[
                ("run", models.UUIDField(primary_key=True, serialize=False)),
                ("worker", models.CharField(max_length=200)),
            ],
        ),
    ]
