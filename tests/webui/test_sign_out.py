"""Signing out ends one session, for every copy of its cookie and on every server."""

import pytest
from flask import Flask
from flask.testing import FlaskClient

from jobguard import Client
from jobguard.errors import Unavailable
from jobguard_webui import create_app
from tests.webui.conftest import OURS, TOKEN, sign_in


def copy_of(browser: FlaskClient, server: Flask) -> FlaskClient:
    name = server.config["SESSION_COOKIE_NAME"]
    cookie = browser.get_cookie(name)
    assert cookie
    thief = server.test_client()
    thief.set_cookie(name, cookie.value)
    assert thief.get("/audit/").status_code == 200
    return thief


def test_signing_out_ends_all_copies_and_no_other_session(
    app: Flask, client: Client, pages: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = copy_of(pages, app)
    elsewhere = copy_of(pages, create_app(client, token=TOKEN))
    colleague = sign_in(app, TOKEN, "ada")
    assert "This ends your session" in pages.get("/sign-out").text
    assert "remains valid" not in pages.post("/sign-out", headers=OURS, follow_redirects=True).text
    assert here.get("/audit/").status_code == 303
    monkeypatch.setattr("jobguard_webui.ended_sessions.KEPT_S", 0.0)
    assert elsewhere.get("/audit/").status_code == 303
    assert colleague.get("/audit/").status_code == 200


def test_without_the_store_only_the_cookie_is_cleared_and_the_page_says_so(
    client: Client, pages: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise Unavailable("no leader")

    monkeypatch.setattr(Client, "grant", refuse)
    assert "remains valid" in pages.post("/sign-out", headers=OURS, follow_redirects=True).text
    assert pages.get("/audit/").status_code == 303
