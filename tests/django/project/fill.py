"""Create the site's database, with its users and its periodic tasks."""

import django
from django.core.management import call_command

if __name__ == "__main__":
    django.setup()
    from django.contrib.auth.models import Permission, User
    from django_celery_beat.models import IntervalSchedule, PeriodicTask

    call_command("migrate", verbosity=0)
    for name, permissions in {
        "customer": ["operate", "administer"],
        "unverified": ["operate"],
        "editor": [],
        "reader": ["view_periodictask"],
        "tenant": ["view_periodictask", "add_periodictask", "change_periodictask"],
        "planner": ["add_periodictask", "change_periodictask"],
        "planning-operator": ["add_periodictask", "change_periodictask", "operate"],
        "viewer": ["view"],
        "operator": ["operate"],
        "admin": ["administer"],
    }.items():
        user = User.objects.create_user(name, password="secret", is_staff=name != "customer")
        user.user_permissions.set([Permission.objects.get(codename=each) for each in permissions])
    User.objects.create_superuser("zoë", password="secret")
    daily = IntervalSchedule.objects.create(every=1, period="days")
    for name in ("<b>billing", "digest", "paused", "edited", "disabled", "unread", "manual", "payroll"):
        PeriodicTask.objects.create(
            name=name, task="t.nightly", interval=daily, enabled=name != "disabled", args=f'["{name}"]'
        )
