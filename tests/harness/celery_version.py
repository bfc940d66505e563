"""Adapt tests to what an older Celery can do. `make bounds` runs the tests with older releases."""

import celery
import pytest

SPAWNED = {"FORKED_BY_MULTIPROCESSING": "1"} if celery.VERSION < (5, 7) else {}
"""Without this variable, an older Celery runs no task in a spawned pool process, with or without jobguard."""


def needs_celery(major: int, minor: int, feature: str) -> pytest.MarkDecorator:
    reason = f"{feature}: new in Celery {major}.{minor}"
    return pytest.mark.skipif(celery.VERSION[:2] < (major, minor), reason=reason)
