"""The periodic task, as you would add it in Django's admin."""

from django.db import migrations


def schedule_the_digest(apps, schema_editor):
    interval = apps.get_model("django_celery_beat", "IntervalSchedule").objects.create(
        every=10, period="seconds"
    )
    apps.get_model("django_celery_beat", "PeriodicTask").objects.create(
        name="digest", task="shop.send_digest", interval=interval
    )


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial"), ("django_celery_beat", "0019_alter_periodictasks_options")]
    operations = [migrations.RunPython(schedule_the_digest)]
