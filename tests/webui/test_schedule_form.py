"""The fields of a schedule's form make the definition that they show, and say which text is wrong."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest
from flask import Flask
from msgspec.structs import replace

from jobguard.schedules import Definition
from jobguard_webui.schedule_form import WrongField, fields_of, read_definition


@pytest.fixture(autouse=True)
def viewer() -> Iterator[None]:
    """Answer a request of somebody in Berlin."""
    with Flask("test").test_request_context(headers={"Cookie": "jobguard_zone=Europe/Berlin"}):
        yield


@pytest.mark.parametrize(
    ("field", "given", "told"),
    [
        ("time", {"time": ""}, "a time such as 04:30 is needed"),
        ("weekday", {"weekday": []}, "select at least one day"),
        ("cron", {"kind": "cron", "cron": "30 25 * * *"}, "'30 25 * * *' names no times: Bad hour"),
        ("zone", {"zone": "Berlim"}, "did you mean 'Europe/Berlin'?"),
        ("every", {"kind": "every", "every": "soon"}, "a period such as 30s, 5m or 2h is needed"),
        ("every", {"kind": "every", "every": "0.01"}, "an interval of 0.01 s is below 0.1 s"),
        ("at", {"kind": "at", "at": "2001-01-01T00:00"}, "this time is in the past"),
        ("until", {"until": "soon"}, "a date and a time are needed"),
        ("until", {"until": "2001-01-01T00:00"}, "this time is in the past"),
        ("task", {"task": " "}, "a schedule needs the name of a task"),
        ("kwargs", {"kwargs": "to=all"}, 'an object such as {"to": "all"} is needed, in JSON'),
        ("reruns", {"reruns": "-1"}, "a whole number from 0 to 1000 is needed"),
        ("start_deadline", {"start_deadline": "1e9999"}, "a period such as"),
    ],
)
def test_a_wrong_text_is_explained(field: str, given: dict[str, Any], told: str) -> None:
    fields = fields_of(Definition(task="t", cron="30 2 * * *"))
    for name, text in given.items():
        fields.setlist(name, text if isinstance(text, list) else [text])
    with pytest.raises(WrongField, match=re.escape(told)) as wrong:
        read_definition(fields)
    assert wrong.value.field == field


@pytest.mark.parametrize(
    "definition",
    [
        Definition(task="t", cron="30 2 * * *", zone="Europe/Berlin"),
        Definition(task="t", cron="5 0 * * 1-5"),
        Definition(task="t", cron="5 0 * * 0,6", dst="once", zone="Europe/Berlin"),
        Definition(task="t", cron="*/10 3 1 * *", dst="both", zone="Europe/Berlin"),
        Definition(task="t", cron="@daily"),
        Definition(task="t", cron="0 6 * * TUE#2"),
        Definition(task="t", cron="0 6 LW * *"),
        Definition(task="t", cron="30 2 * * *", zone="Asia/Tokyo", until=datetime(2199, 7, 1, tzinfo=UTC)),
        Definition(task="t", every_seconds=60, until=datetime(2001, 7, 1, 0, 0, 5, 7, tzinfo=UTC)),
        Definition(
            task="t", every_seconds=60, until=datetime(2036, 10, 26, 1, 30, tzinfo=UTC)
        ),  # 02:30 twice
        Definition(task="t", every_seconds=60, until=datetime.max.replace(tzinfo=UTC)),
        Definition(task="t", every_seconds=90, args=["ä", {"a": 1}], options={"queue": "mail"}),
        Definition(task="t", every_seconds=1234567.5),
        Definition(task="t", at=datetime(2199, 7, 1, 8, 0, 30, tzinfo=UTC)),
        Definition(
            task="t",
            every_seconds=7200,
            policy={
                "on_lost": {"rerun": 2},
                "overlap": "allow",
                "catch_up": {"all": 7},
                "start_deadline": 60,
                "spread": 600,
            },
        ),
    ],
)
def test_a_form_that_is_sent_as_it_was_shown_changes_nothing(definition: Definition) -> None:
    again = read_definition(fields_of(definition))
    assert again.times() == definition.times()
    assert replace(again, cron="", at=None, policy={}) == replace(definition, cron="", at=None, policy={})
    assert {**again.policy, **definition.policy} == again.policy
