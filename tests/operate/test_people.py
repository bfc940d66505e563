"""People and programs have a role and a token of their own, and the audit log names them."""

from collections.abc import Iterator
from typing import Any

import pytest
from flask import Flask

from jobguard import Client, observe, schedules
from jobguard.errors import ConfigurationError
from jobguard.operate import people
from jobguard.runs.keys import Keys
from jobguard.runs.records.operator import Role
from jobguard_webui import auth, create_app
from tests.harness.ports import REFUSING
from tests.harness.sample_records import ANN
from tests.webui.conftest import OURS, TOKEN, sign_in

WRITES = ("POST", "PUT", "DELETE")


@pytest.fixture(autouse=True)
def new_people_are_known_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "NEW_S", 0.0)


def paths(app: Flask, api: bool) -> Iterator[tuple[str, str, str]]:
    """Yield each method, path and endpoint that changes something."""
    for rule in app.url_map.iter_rules():
        if rule.endpoint in auth.OPEN or rule.rule.startswith("/api/") != api:
            continue
        for method in (rule.methods or set()) & set(WRITES):
            yield (
                method,
                rule.rule.replace("<id>", "eA").replace("<key:key>", "x").replace("<key>", "x"),
                rule.endpoint,
            )


@pytest.mark.slow
@pytest.mark.parametrize("role", ["viewer", "operator", "admin"])
def test_each_route_and_form_heeds_the_role(app: Flask, client: Client, role: Role) -> None:
    """This also holds for routes that are added later."""
    token = people.add(client, "bob", role, actor=ANN)
    browser, program = sign_in(app, token), app.test_client()
    program.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {token}"
    allowed = {"viewer": 0, "operator": 1, "admin": 2}[role]
    seen = 0
    for api, visitor, headers in ((True, program, {}), (False, browser, OURS)):
        for method, path, endpoint in paths(app, api):
            if endpoint in auth.FOR_VIEWERS:
                continue
            needed = 2 if endpoint in auth.ADMINS_ONLY else 1
            answer = visitor.open(path, method=method, headers=headers)
            assert (answer.status_code == 403) == (allowed < needed), (method, path, answer.status_code)
            seen += 1
    assert seen >= 15
    assert browser.get("/").status_code == 200
    assert program.get("/metrics").status_code == 200
    assert program.get("/api/v1/status").status_code == 200


def test_the_audit_log_names_whose_token_it_was(app: Flask, client: Client) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron="30 2 * * *"), actor=ANN)
    url = f"/schedules/{observe.job_id('digest')}/pause"
    bob = people.add(client, "bob", "operator", actor=ANN)
    for browser in (sign_in(app, bob, "the boss"), sign_in(app, TOKEN, "the boss")):
        assert browser.post(url, data={"reason": "x"}, headers=OURS).status_code == 303
    said = [each.by for each in observe.audit(client).items if each.action == "pause"]
    assert sorted(said) == ["bob", "the boss (shared token)"]


def test_a_viewer_sees_no_forms_and_no_buttons_that_lead_to_them(app: Flask, client: Client) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron="30 2 * * *"), actor=ANN)
    url = f"/schedules/{observe.job_id('digest')}"
    forms = {}
    for role in ("viewer", "operator"):
        page = sign_in(app, people.add(client, role, role, actor=ANN)).get(url).text
        forms[role] = (page.count("<fieldset"), page.count(" disabled>"), "Backfill…" in page)
    assert forms == {"viewer": (0, 0, False), "operator": (3, 0, True)}


def test_a_removed_person_is_signed_out_within_a_minute(
    app: Flask, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = people.add(client, "bob", "viewer", actor=ANN)
    browser = sign_in(app, token)
    people.remove(client, "bob", actor=ANN)
    assert auth.KEPT_S <= 30
    monkeypatch.setattr(auth, "KEPT_S", 0.0)
    assert browser.get("/").status_code == 303
    monkeypatch.setattr(auth, "KEPT_S", 30.0)
    people.add(client, "bob", "admin", actor=ANN)
    assert browser.get("/").status_code == 303, "a new person of this name is another one"


def test_people_stay_signed_in_if_the_server_restarts_while_the_store_is_away(
    app: Flask, client: Client
) -> None:
    token = people.add(client, "bob", "viewer", actor=ANN)
    cookie = sign_in(app, token).get_cookie(name := app.config["SESSION_COOKIE_NAME"])
    assert cookie
    restarted = create_app(Client(f"http://{REFUSING}", timeout=0.2), token=TOKEN)
    browser = restarted.test_client()
    browser.set_cookie(name, cookie.value)
    answer = browser.get("/")
    assert (answer.status_code, "Set-Cookie" in answer.headers) == (503, False)
    program = restarted.test_client()
    assert program.get("/metrics", headers={"Authorization": f"Bearer {token}"}).status_code == 503
    assert program.post("/sign-in", data={"token": token}, headers=OURS).status_code == 503
    assert program.post("/sign-in", data={"token": TOKEN}, headers=OURS).status_code == 303


def test_spaces_around_a_name_do_not_count(app: Flask, client: Client) -> None:
    """A proxy's header has none."""
    people.add(client, " bob ", "viewer", actor=ANN)
    assert [each.name for each in people.list_people(client).items] == ["bob"]


def test_the_store_keeps_no_token(client: Client) -> None:
    token = people.add(client, "bob", "viewer", actor=ANN)
    kv = client.get(Keys(client.namespace).person("bob"))
    assert kv
    assert token.encode() not in kv.value
    (known,) = people.list_people(client).items
    assert (known.name, known.role, known.has_token, known.by) == ("bob", "viewer", True, "ann")
    with pytest.raises(ConfigurationError, match="already exists"):
        people.add(client, "bob", "admin", actor=ANN)
    for name in ("", " ", "a\nb", "x" * 81):
        with pytest.raises(ConfigurationError, match="a name needs"):
            people.add(client, name, "admin", actor=ANN)


# --- a proxy that has signed people in ---


@pytest.fixture
def behind_proxy(client: Client, monkeypatch: pytest.MonkeyPatch) -> Flask:
    monkeypatch.setenv("JOBGUARD_WEB_SIGN_ON_HEADER", "X-Remote-User")
    monkeypatch.setenv("JOBGUARD_WEB_SIGN_ON_FROM", "10.0.0.5, 10.1.0.0/16")
    monkeypatch.setenv("JOBGUARD_WEB_PROXIES", "1")
    return create_app(client, token=TOKEN)


def asked(app: Flask, address: str, name: str, path: str = "/", **more: Any) -> int:
    headers = {"X-Remote-User": name, "X-Forwarded-For": "192.0.2.7", **OURS}
    return (
        app.test_client()
        .open(path, headers=headers, environ_overrides={"REMOTE_ADDR": address}, **more)
        .status_code
    )


def test_a_name_in_a_header_counts_only_from_listed_addresses(client: Client, behind_proxy: Flask) -> None:
    assert [asked(behind_proxy, each, "bob") for each in ("10.0.0.5", "10.1.2.3")] == [200, 200]
    assert asked(behind_proxy, "::ffff:10.0.0.5", "bob") == 200, "so a server names it that listens on [::]"
    assert [asked(behind_proxy, each, "bob") for each in ("10.0.0.6", "192.0.2.7", "")] == [303, 303, 303]
    assert asked(behind_proxy, "10.0.0.5", "") == 303
    assert asked(behind_proxy, "10.0.0.5", "bob", "/api/v1/locks") == 401, "other sites could forge requests"


def test_who_signs_in_at_the_proxy_signs_out_there(app: Flask, client: Client, behind_proxy: Flask) -> None:
    signed_in = {"headers": {"X-Remote-User": "bob"}, "environ_overrides": {"REMOTE_ADDR": "10.0.0.5"}}
    assert "Sign out" not in behind_proxy.test_client().get("/", **signed_in).text
    assert "Sign out" in sign_in(app, TOKEN).get("/").text


def test_who_signs_in_through_a_proxy_may_look_unless_a_role_says_more(
    client: Client, behind_proxy: Flask
) -> None:
    schedules.add(client, "digest", schedules.Definition(task="t", cron="30 2 * * *"), actor=ANN)
    pause = f"/schedules/{observe.job_id('digest')}/pause"
    people.add(client, "zoë", "operator", actor=ANN, with_token=False)
    reason = {"method": "POST", "data": {"reason": "x"}}
    assert asked(behind_proxy, "10.0.0.5", "bob", pause, **reason) == 403
    assert asked(behind_proxy, "10.0.0.5", "zoë".encode().decode("latin-1"), pause, **reason) == 303
    assert observe.audit(client).items[0].by == "zoë"


@pytest.mark.parametrize("wrong", ["", "10.0.0", "10.0.0.5/8"])
@pytest.mark.usefixtures("own_server")
def test_a_mistake_in_the_addresses_is_one_sentence(
    client: Client, monkeypatch: pytest.MonkeyPatch, wrong: str
) -> None:
    monkeypatch.setenv("JOBGUARD_WEB_SIGN_ON_HEADER", "X-Remote-User")
    monkeypatch.setenv("JOBGUARD_WEB_SIGN_ON_FROM", wrong)
    with pytest.raises(SystemExit, match="JOBGUARD_WEB_SIGN_ON_FROM"):
        create_app(client, token=TOKEN)
