"""Too deep JSON is refused in one sentence wherever a user can give it, and what is allowed can be shown."""

import json
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from click.testing import Result
from flask.testing import FlaskClient

from jobguard import Client, Config, observe
from jobguard.errors import ConfigurationError
from jobguard.inputs.harmful_text import DEPTH_MAX, is_too_deep
from jobguard.settings import Settings
from jobguard_webui import create_app

Run = Callable[..., Result]

pytestmark = pytest.mark.parametrize("kind", ["jobguard"], indirect=True)
too_deep = pytest.mark.parametrize("depth", [DEPTH_MAX + 1, 600, 1500])

HEADERS = {"Sec-Fetch-Site": "same-origin"}
REST = {"Authorization": "Bearer t", "Content-Type": "application/json"}


def objects(depth: int) -> str:
    return '{"a":' * depth + "1" + "}" * depth


def lists(depth: int) -> str:
    return "[" * depth + "]" * depth


@pytest.fixture
def pages(client: Client) -> FlaskClient:
    browser = create_app(client, token="t").test_client()
    assert browser.post("/sign-in", data={"token": "t", "name": "ada"}, headers=HEADERS).status_code == 303
    return browser


@too_deep
def test_commands(client: Client, run: Run, depth: int) -> None:
    add = ("schedules", "add", "deep", "--task", "t", "--every", "60")
    for command in (
        (*add, "--args", lists(depth)),
        (*add, "--kwargs", objects(depth)),
        (*add, "--options", objects(depth)),
        ("schedules", "change", "deep", "--kwargs", objects(depth)),
        ("config", "put", "deep", lists(depth)),
    ):
        told = run(*command)
        assert (told.exit_code, "nested too deeply" in told.stderr, len(told.stderr) < 400) == (2, True, True)
    assert not observe.config(client).items


@too_deep
def test_settings(client: Client, monkeypatch: pytest.MonkeyPatch, depth: int) -> None:
    monkeypatch.setenv("JOBGUARD_JOBS", objects(depth))
    with pytest.raises(ConfigurationError, match=r"^JOBGUARD_JOBS is nested too deeply"):
        Settings.current()


@too_deep
def test_routes_and_forms(client: Client, pages: FlaskClient, depth: int) -> None:
    times = '"task": "t", "every_seconds": 60'
    made = pages.post("/api/v1/schedules", data=f'{{"job": "flat", {times}}}', headers=REST)
    change = REST | {"If-Match": made.headers["ETag"]}
    form = {"job": "deep", "task": "t", "kind": "cron", "cron": "@daily", "kwargs": objects(depth)}
    value = objects(depth)
    for answer in (
        pages.post("/api/v1/schedules", data=f'{{"job": "deep", {times}, "kwargs": {value}}}', headers=REST),
        pages.post(
            "/api/v1/schedules",
            data=f'{{"job": "deep", {times}, "policy": {{"overlap": {value}}}}}',
            headers=REST,
        ),
        pages.put(made.headers["Location"], data=f'{{{times}, "options": {value}}}', headers=change),
        pages.put("/api/v1/config/deep", data=f'{{"value": {value}}}', headers=REST | {"If-None-Match": "*"}),
        pages.post("/config/value", data={"key": "deep", "value": value, "revision": "0"}, headers=HEADERS),
        pages.post("/schedules/new", data=form, headers=HEADERS),
    ):
        assert answer.status_code in (400, 422), answer.request.path
        assert "nested too deeply" in answer.text, answer.request.path


def test_python(client: Client) -> None:
    class Typed(msgspec.Struct):
        value: Any = None

    deep: list[Any] = []
    deep += [deep, deep]
    assert is_too_deep(deep)
    with pytest.raises(ConfigurationError, match="nested too deeply"):
        client.config("typed", Typed).update(value=deep)
    with pytest.raises(ConfigurationError, match="nested too deeply"):
        Config("", client=client)["deep"] = deep


@pytest.mark.slow
def test_what_is_stored_can_be_shown(client: Client, run: Run, pages: FlaskClient) -> None:
    """Programs may store deeper values than operators can."""
    deepest = objects(DEPTH_MAX)
    config = Config("", client=client)
    config["program"] = json.loads(objects(600))
    config.close()
    for command in (
        ("config", "put", "operator", deepest),
        ("schedules", "add", "deep", "--task", "t", "--every", "60", "--kwargs", deepest),
        ("schedules", "change", "deep", "--every", "120"),
        ("config", "get"),
        ("config", "get", "-o", "json"),
        ("config", "put", "program", "1"),
        ("config", "history"),
        ("config", "diff", "program"),
        ("config", "rollback", "program"),
    ):
        assert run(*command).exit_code == 0, command[:3]
    schedule = f"/schedules/{observe.job_id('deep')}"
    for path in (
        "/config",
        "/config/value?key=operator",
        "/config/value?key=program",
        "/audit",
        schedule,
        f"{schedule}/edit",
    ):
        assert pages.get(path, follow_redirects=True).status_code == 200, path
    assert pages.get("/api/v1/config", headers=REST).status_code == 200


def test_a_value_that_is_no_text_is_refused(run: Run) -> None:
    assert "must be valid UTF-8" in run("config", "put", "city", "Z\udcfcrich").stderr
