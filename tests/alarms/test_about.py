"""What users say about a job is checked, and stored where released builds ignore it."""

from typing import Any

import msgspec
import pytest
from celery import Celery

from jobguard.celery.beat.schedule.entries import configured
from jobguard.errors import ConfigurationError
from jobguard.jobs.policy import ABOUT, About, Policy, policy_of
from jobguard.observe import Schedule
from jobguard.schedules import Definition
from tests.harness.sample_records import NOW


@pytest.mark.covers("description", "owner", "runbook", "alert_after")
def test_a_job_of_the_code_stores_it_next_to_its_policy() -> None:
    app = Celery(broker="memory://", set_as_current=False)
    app.conf.beat_schedule = {"digest": {"task": "t", "schedule": 60}}
    own = {"description": "Mails\n the digest.", "runbook": "https://wiki.example.org/", "alert_after": 3}
    app.conf.jobguard_jobs = {"*": {"owner": "Platform"}, "digest": own}
    stored = configured(app).jobs["digest"].definition(NOW, 1)
    assert stored.about == About(
        description="Mails the digest.", owner="Platform", runbook="https://wiki.example.org/", alert_after=3
    )
    assert tuple(stored.policy) == ("on_lost", "overlap", "catch_up", "start_deadline")


@pytest.mark.parametrize(
    "wrong",
    [
        {"runbook": "javascript:alert(1)"},
        {"runbook": "https://"},
        {"runbook": "https://[wiki"},
        {"runbook": "https://example.org/a b"},
        {"runbook": "https://ann:secret@example.org/"},
        {"owner": ["ann"]},
        {"description": "x" * 501},
        {"alert_after": 0},
        {"alert_after": True},
    ],
)
def test_a_wrong_value_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match="cannot be used"):
        policy_of({"digest": wrong}, "digest")


@pytest.mark.parametrize("name", sorted({*ABOUT, *About.__struct_fields__}))
def test_the_public_classes_declare_each_field_of_the_table(name: str) -> None:
    (expected,) = (each for each in msgspec.structs.fields(About) if each.name == name)
    assert name in ABOUT
    assert expected in msgspec.structs.fields(Definition)
    assert expected in msgspec.structs.fields(Schedule)
    assert getattr(Policy(), name) == expected.default
