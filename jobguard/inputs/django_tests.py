"""Tell whether this process runs the tests of a project that has installed jobguard's Django app."""

import sys

TEST_PREFIX = "test_"
"""During those tests, the namespace of the settings begins with this."""


def in_django_tests() -> bool:
    """`manage.py test` and pytest-django both call Django's `setup_test_environment`, which leaves a mark."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return "jobguard.django" in sys.modules and hasattr(state, "saved_data")
