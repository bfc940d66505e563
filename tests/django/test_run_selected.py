"""How the admin's button starts a row, by what the beats have stored under its name."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from jobguard.django.run_selected import StartOutcome, how_to_start
from jobguard.runs.records.schedule import CODE, DJANGO_CELERY_BEAT, StoredSchedule

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("args", "enabled", "source", "portable", "start"),
    [
        ("", False, DJANGO_CELERY_BEAT, True, StartOutcome.GUARDED),
        ("[1]", True, DJANGO_CELERY_BEAT, True, StartOutcome.NOT_YET),
        ("[no JSON", True, DJANGO_CELERY_BEAT, True, StartOutcome.NOT_YET),
        ("[1]", False, DJANGO_CELERY_BEAT, True, StartOutcome.ORDINARY),
        ("[1]", True, DJANGO_CELERY_BEAT, False, StartOutcome.GUARDED),
        ("[]", True, CODE, True, StartOutcome.GUARDED),
        ("[1]", True, CODE, True, StartOutcome.ORDINARY),
    ],
)
def test_a_row_starts_with_its_own_arguments(
    args: str, enabled: bool, source: str, portable: bool, start: StartOutcome
) -> None:
    row = SimpleNamespace(task="t", args=args, kwargs="{}", enabled=enabled)
    stored = StoredSchedule(
        job="j", task="t", text="", fingerprint="", since=datetime.now(UTC), source=source, portable=portable
    )
    assert how_to_start(row, stored) is start
