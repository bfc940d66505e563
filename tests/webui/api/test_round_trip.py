"""A policy that is read as JSON and sent back changes nothing."""

import json
from typing import Any

import pytest
from click.testing import CliRunner
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.cli import main
from jobguard.operate.audited import Actor
from tests.harness.sample_records import NOT_SOON
from tests.harness.stores import Kind

PATH = f"/api/v1/schedules/{observe.job_id('digest')}"


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


def add(client: Client, **fields: Any) -> None:
    definition = schedules.Definition(task="t", cron=NOT_SOON, **fields)
    schedules.add(client, "digest", definition, actor=Actor(by="ann", via="test", reason=""))


def choices(api: FlaskClient) -> dict[str, Any]:
    return {name: api.get(PATH).json[name] for name in ("policy", "fail_chosen", "spread", "text")}


def put(api: FlaskClient, policy: dict[str, Any]) -> None:
    body = {"task": "t", "cron": NOT_SOON, "policy": policy}
    answer = api.put(PATH, json=body, headers={"If-Match": api.get(PATH).headers["ETag"]})
    assert answer.status_code == 200, answer.text


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"policy": {"start_deadline": 60}},
        {"policy": {"on_lost": "fail"}},
        {"policy": {"on_lost": "rerun", "spread": 30}, "dst": "skip"},
    ],
)
def test_a_round_trip_changes_nothing(client: Client, api: FlaskClient, fields: dict[str, Any]) -> None:
    add(client, **fields)
    before = choices(api)
    put(api, before["policy"])
    assert choices(api) == before
    store = {"JOBGUARD_ENDPOINTS": ",".join(client.urls), "JOBGUARD_NAMESPACE": client.namespace}
    command = ["schedules", "change", "digest", "--policy", json.dumps(before["policy"])]
    assert CliRunner(env=store).invoke(main, command).exit_code == 0
    assert choices(api) == before


@pytest.mark.parametrize(
    "policy",
    [
        {"on_lost": "fail"},
        {"on_lost": "fail", "overlap": "skip", "catch_up": "last"},
        {"on_lost": {"rerun": 0}, "overlap": "skip", "catch_up": "last"},
    ],
)
def test_reruns_can_still_be_forbidden(client: Client, api: FlaskClient, policy: dict[str, Any]) -> None:
    add(client)
    put(api, policy)
    assert choices(api)["fail_chosen"]


def test_the_default_of_on_lost_is_null_and_can_be_chosen_again(client: Client, api: FlaskClient) -> None:
    add(client, policy={"on_lost": "fail"})
    chosen = choices(api)["policy"]
    assert chosen["on_lost"] == "fail"
    put(api, chosen | {"on_lost": None})
    assert (choices(api)["policy"]["on_lost"], choices(api)["fail_chosen"]) == (None, False)
