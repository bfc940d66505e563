"""The web UI in a Flask or FastAPI site: behind that site's login, and without a new way to fail."""

import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread
from types import SimpleNamespace
from typing import Any

import pytest
import requests
import uvicorn
from celery import Celery
from fastapi import FastAPI
from flask import Flask, abort, current_app, redirect, request
from werkzeug.local import LocalProxy

from jobguard import Client, observe
from jobguard_webui import create_app
from tests.harness.stores import Kind
from tests.manual.mounted_sites import FASTAPI, FLASK
from tests.webui.conftest import OURS, TOKEN, served
from tests.webui.stored_jobs import add_job

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def kind() -> Kind:
    return "jobguard"


@contextmanager
def served_by_uvicorn(app: Any) -> Iterator[str]:
    server = uvicorn.Server(uvicorn.Config(app, loop="asyncio", ws="none", log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


def user_from_cookie(cookie: str | None) -> Any:
    return cookie and SimpleNamespace(email=cookie, is_superuser=cookie == "ann", is_authenticated=True)


async def signed_in_user(request: Any) -> Any:
    return user_from_cookie(request.cookies.get("session"))


def current_user() -> Any:
    """Stands for Flask-Login, which works only in a request of the site's own application."""
    assert current_app.name == "site"
    return user_from_cookie(request.cookies.get("session")) or SimpleNamespace(is_authenticated=False)


@pytest.mark.parametrize(
    ("lines", "make", "serve"),
    [(FLASK, lambda: Flask("site"), served), (FASTAPI, FastAPI, served_by_uvicorn)],
    ids=["flask", "fastapi"],
)
def test_the_manuals_lines_mount_it_behind_the_sites_login(
    lines: str, make: Any, serve: Any, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", client.urls[0])
    monkeypatch.setenv("JOBGUARD_NAMESPACE", client.namespace)
    monkeypatch.setenv("JOBGUARD_TIMEOUT", "60")
    monkeypatch.setenv("JOBGUARD_WEB_TOKEN", TOKEN)
    site = make()
    exec(lines, {"app": site, "signed_in_user": signed_in_user, "current_user": LocalProxy(current_user)})
    site.get("/own")(lambda: "the site's own page")
    with serve(site) as url, requests.Session() as browser:
        browser.trust_env = False
        assert "own page" in browser.get(f"{url}/own").text
        assert browser.post(f"{url}/jobs/sign-in", {"token": TOKEN}, headers=OURS).status_code == 403
        for cookies in ({}, {"session": "customer"}):
            refused = browser.get(f"{url}/jobs/runs/", cookies=cookies)
            assert (refused.status_code, client.namespace in refused.text) == (403, False)
        page = browser.get(f"{url}/jobs/runs/", cookies={"session": "ann"})
        assert ("ann, admin" in page.text, client.namespace in page.text) == (True, True)
        assert browser.get(url + re.findall(r'"stylesheet" href="(.*?)"', page.text)[0]).ok
        assert browser.get(f"{url}/jobs/metrics", cookies={"session": "ann"}).status_code == 401
        assert browser.get(f"{url}/jobs/metrics", headers={"Authorization": f"Bearer {TOKEN}"}).ok


@pytest.mark.parametrize(
    ("role", "pause", "new"), [("viewer", 403, 403), ("operator", 303, 403), ("admin", 303, 200)]
)
def test_only_an_admin_of_the_site_chooses_a_task(client: Client, role: str, pause: int, new: int) -> None:
    add_job(client, 17)
    browser = create_app(client, token=TOKEN, user=lambda _: ("bob", role)).test_client()
    path, form = f"/schedules/{observe.job_id('digest')}/pause", {"reason": "a test", "end": "2h"}
    assert browser.post(path, data=form, headers={"Sec-Fetch-Site": "cross-site"}).status_code == 403
    assert browser.post(path, data=form, headers=OURS).status_code == pause
    assert observe.schedule(client, "digest").paused_by == ("bob" if pause == 303 else "")
    assert browser.get("/schedules/new").status_code == new


@pytest.mark.parametrize("answer", [True, "ann", ("ann", "root"), ("", "admin"), (None, "admin")])
def test_a_wrong_answer_of_the_site_admits_no_one(
    client: Client, answer: Any, caplog: pytest.LogCaptureFixture
) -> None:
    assert create_app(client, token=TOKEN, user=lambda _: answer).test_client().get("/").status_code == 500
    assert "must return None, or a name and a role" in caplog.text


def test_the_site_may_send_a_visitor_to_its_login(client: Client) -> None:
    browser = create_app(client, token=TOKEN, user=lambda _: abort(redirect("/login"))).test_client()
    assert browser.get("/runs/").location == "/login"


@pytest.mark.parametrize("login", ["/login?", "/login?as=staff&"])
def test_a_signed_out_visitor_goes_to_the_login_url_and_comes_back(client: Client, login: str) -> None:
    browser = create_app(client, token=TOKEN, user=lambda _: None, login_url=login[:-1]).test_client()
    answer = browser.get("/runs/?job=a", base_url="http://localhost/jobs")
    assert (answer.status_code, answer.location) == (303, f"{login}next=%2Fjobs%2Fruns%2F%3Fjob%3Da")
    assert browser.post("/problems/x/close", headers=OURS).status_code == 403
    assert browser.get("/api/v1/status").status_code == 401


def test_a_site_keeps_a_signed_in_user_without_rights_from_its_login(client: Client) -> None:
    browser = create_app(client, token=TOKEN, user=lambda _: abort(403), login_url="/login").test_client()
    assert browser.get("/runs/").status_code == 403


def test_a_coroutine_is_refused_in_words(client: Client) -> None:
    async def who(_: object) -> None:
        return None

    with pytest.raises(TypeError, match="without async"):
        create_app(client, user=who)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("enabled", "command", "at_import", "later"),
    [
        ("1", "uvicorn main:app", 0, 1),
        ("", "uvicorn main:app", 0, 1),
        ("0", "uvicorn main:app", 0, 0),
        ("", "gunicorn jobguard_webui:create_app()", 1, 1),
    ],
)
def test_a_site_sends_alarms_only_once_it_is_asked_and_never_while_jobguard_is_off(
    client: Client, enabled: str, command: str, at_import: int, later: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[object] = []
    monkeypatch.setattr("jobguard.alarms.sender.Sender.start", lambda sender: started.append(sender))
    monkeypatch.setattr("jobguard_webui.app.atexit", SimpleNamespace(register=lambda *_: None))
    monkeypatch.setattr("sys.argv", command.split())
    monkeypatch.setenv("JOBGUARD_ENABLED", enabled)
    monkeypatch.setenv("JOBGUARD_NOTIFY", "json://127.0.0.1:1/")
    browser = create_app(client, token=TOKEN).test_client()
    assert len(started) == at_import
    assert [browser.get("/").status_code for _ in range(2)] == [303, 303]
    assert len(started) == later


@pytest.mark.parametrize(("enabled", "user"), [("0", None), ("1", None), ("1", lambda _: None)])
def test_a_wrong_setting_does_not_keep_the_site_from_starting(
    enabled: str, user: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("JOBGUARD_ENABLED", enabled)
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", "$NO_SUCH_URL")
    answer = create_app(user=user).test_client().get("/")
    assert (answer.status_code, "NO_SUCH_URL" in answer.text) == (500, False)
    assert "the variable NO_SUCH_URL is not set" in caplog.text


@pytest.mark.parametrize(
    ("variables", "others"),
    [
        ((), {}),
        (("endpoints",), {"endpoints": "$NO_SUCH_URL", "namespace": None}),
        (("endpoints",), {"endpoints": "http://127.0.0.1:1"}),
        (("namespace",), {"namespace": "other"}),
        (("endpoints", "namespace"), {"endpoints": "$NO_SUCH_URL", "namespace": "other"}),
    ],
)
def test_the_celery_app_supplies_what_no_variable_does(
    client: Client, variables: tuple[str, ...], others: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    add_job(client, 17)
    right = {"endpoints": client.urls[0], "namespace": client.namespace}
    monkeypatch.setenv("JOBGUARD_TIMEOUT", "60")
    for name in variables:
        monkeypatch.setenv(f"JOBGUARD_{name.upper()}", right[name])
    browser = create_app(token=TOKEN, user=lambda _: ("ann", "admin")).test_client()
    # A site may configure Celery after it has mounted the pages.
    app = Celery("site", set_as_current=False)
    app.conf.update({f"jobguard_{name}": value for name, value in (right | others).items()})
    monkeypatch.setattr("jobguard.settings.current_app", lambda: app)
    page = browser.get("/schedules/")
    assert page.status_code == 200
    assert f">{client.namespace if app.conf.jobguard_namespace else 'default'}<" in page.text
