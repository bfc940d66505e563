"""Every path needs the token unless it is listed as open. Other sites cannot make a browser send forms."""

import gzip
import re

import pytest
from flask import Flask
from flask.testing import FlaskClient

from jobguard import Client
from jobguard_webui import auth, create_app
from tests.webui.conftest import OURS, TOKEN
from tests.webui.stored_jobs import path_of, planned_by_hand


@pytest.mark.slow
def test_every_path_needs_the_token_unless_it_is_listed_as_open(app: Flask, stranger: FlaskClient) -> None:
    """This also holds for pages and methods that are added later."""
    for rule in app.url_map.iter_rules():
        if rule.endpoint in auth.OPEN:
            continue
        path = rule.rule.replace("<id>", "x")
        for method in rule.methods - {"OPTIONS", "HEAD"} if rule.methods else ():
            answer = stranger.open(path, method=method, headers=OURS)
            if path.startswith(("/api/", "/metrics")):
                assert answer.status_code == 401, (method, path)
            elif method != "GET" and rule.endpoint not in auth.FOR_VIEWERS:
                assert answer.status_code == 403, (method, path)
                assert "You were signed out" in answer.text, (method, path)
            else:
                assert answer.status_code == 303, (method, path)
                assert answer.headers["Location"].startswith("/sign-in"), (method, path)


def test_without_the_token_a_missing_path_looks_like_any_other(stranger: FlaskClient) -> None:
    assert stranger.get("/nothing").status_code == 303
    assert stranger.get("/api/v1/nothing").status_code == 401


def test_the_api_asks_for_a_bearer_token(stranger: FlaskClient) -> None:
    for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": f"Basic {TOKEN}"}):
        answer = stranger.get("/api/v1/locks", headers=headers)
        assert answer.status_code == 401
        assert answer.mimetype == "application/problem+json"
        assert answer.headers["WWW-Authenticate"].startswith("Bearer")
        assert answer.json["status"] == 401


def test_the_cookie_of_the_pages_does_not_open_the_api(pages: FlaskClient) -> None:
    """Otherwise another site could forge requests to the API."""
    assert pages.get("/api/v1/locks").status_code == 401


def test_scripts_and_other_sites_cannot_use_the_cookie(stranger: FlaskClient) -> None:
    answer = stranger.post(
        "/sign-in", data={"token": TOKEN, "next": "/locks/"}, headers=OURS, base_url="https://localhost"
    )
    assert (answer.status_code, answer.headers["Location"]) == (303, "/locks/")
    cookie = answer.headers["Set-Cookie"]
    assert {"HttpOnly", "SameSite=Lax", "Secure"} <= {part.strip() for part in cookie.split(";")}
    assert TOKEN not in cookie


def test_signing_in_with_a_wrong_token_says_so_and_opens_nothing(stranger: FlaskClient) -> None:
    answer = stranger.post("/sign-in", data={"token": "wrong"}, headers=OURS)
    assert answer.status_code == 403
    assert "This token is not valid" in answer.text
    assert stranger.get("/").status_code == 303


def test_signing_out_closes_the_pages(pages: FlaskClient) -> None:
    assert pages.get("/locks/").status_code == 200
    pages.post("/sign-out", headers=OURS)
    assert pages.get("/locks/").status_code == 303


def test_a_form_that_was_sent_after_the_session_had_ended_says_that_nothing_was_changed(
    pages: FlaskClient,
) -> None:
    pages.post("/sign-out", headers=OURS)
    assert "Nothing was changed" not in pages.get("/", follow_redirects=True).text
    answer = pages.post("/maintenance/pause", data={"end": "2h", "reason": "mail moves"}, headers=OURS)
    assert answer.status_code == 403
    assert "<h1>Nothing was changed</h1>" in answer.text
    assert 'name="reason" value="mail moves"' in answer.text


def test_a_page_that_cannot_be_asked_so_names_the_methods_that_it_knows(pages: FlaskClient) -> None:
    answer = pages.get("/maintenance/pause")
    assert (answer.status_code, answer.mimetype) == (405, "text/html")
    assert "POST" in answer.headers["Allow"]


@pytest.mark.parametrize("number", ["9" * 5000, "²", "x"])
def test_a_form_with_a_damaged_number_is_rejected(client: Client, pages: FlaskClient, number: str) -> None:
    planned_by_hand(client, "digest")
    job = path_of("digest")
    for path, name in (
        (f"{job}/pause", "revision"),
        (f"{job}/resume", "revision"),
        (f"{job}/remove", "revision"),
        (f"{job}/backfill", "count"),
        ("/maintenance/pause", "revision"),
        ("/config/value", "revision"),
        ("/deploy/", "version"),
    ):
        answer = pages.post(path, data={name: number, "end": "2h", "reason": "r"}, headers=OURS)
        assert (answer.status_code, f"The form has no {name}." in answer.text) == (400, True), path


def test_a_new_token_ends_all_sessions(app: Flask, client: Client, pages: FlaskClient) -> None:
    cookie = pages.get_cookie(app.config["SESSION_COOKIE_NAME"])
    assert cookie is not None
    renewed = create_app(client, token="another token")
    name = renewed.config["SESSION_COOKIE_NAME"]
    assert name != cookie.key, "two servers of one host would sign each other's operators out"
    browser = renewed.test_client()
    browser.set_cookie(name, cookie.value)
    assert browser.get("/locks/").status_code == 303


def test_it_works_under_a_prefix(stranger: FlaskClient) -> None:
    """Behind a proxy that mounts it at /guard."""
    mounted = {"base_url": "http://localhost/guard/"}
    away = stranger.get("runs/?job=a", **mounted)
    assert away.headers["Location"] == "/guard/sign-in?next=/runs/?job%3Da"
    data = {"token": TOKEN, "next": "/runs/?job=a"}
    back = stranger.post("sign-in", data=data, headers=OURS, **mounted)
    assert back.headers["Location"] == "/guard/runs/?job=a"
    page = stranger.get("runs/", **mounted).text
    assert 'href="/guard/locks/"' in page
    assert 'src="/guard/static/live.js"' in page


@pytest.mark.parametrize(
    "target", ["//evil.example", "/\\evil.example", "/\t/evil.example", "https://evil.example", "evil"]
)
def test_signing_in_never_leads_to_another_host(stranger: FlaskClient, target: str) -> None:
    answer = stranger.post("/sign-in", data={"token": TOKEN, "next": target}, headers=OURS)
    assert answer.headers["Location"] == "/"


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site", "Origin": "http://localhost"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
    ],
)
def test_a_form_sent_by_another_site_is_rejected(pages: FlaskClient, headers: dict[str, str]) -> None:
    assert pages.post("/sign-out", headers=headers).status_code == 403
    assert pages.get("/locks/").status_code == 200


def test_every_form_rejects_other_sites(app: Flask, pages: FlaskClient) -> None:
    """This also holds for forms that are added later."""
    forms = [rule for rule in app.url_map.iter_rules() if "POST" in (rule.methods or ())]
    paths = [rule.rule for rule in forms if not rule.rule.startswith("/api/")]
    assert "/schedules/<id>/trigger" in paths
    for path in paths:
        assert pages.post(path, headers={"Sec-Fetch-Site": "cross-site"}).status_code == 403, path


def test_without_fetch_metadata_the_origin_decides(pages: FlaskClient) -> None:
    assert pages.post("/sign-out", headers={"Origin": "http://localhost"}).status_code == 303


def test_guessing_is_slowed_down(stranger: FlaskClient) -> None:
    answers = [stranger.post("/sign-in", data={"token": str(n)}, headers=OURS).status_code for n in range(25)]
    assert answers[0] == 403
    assert answers[-1] == 429
    blocked = stranger.get("/api/v1/locks", headers={"Authorization": "Bearer guess"})
    assert (blocked.status_code, blocked.headers["Retry-After"]) == (429, "60")
    known = stranger.get("/api/v1/locks", headers={"Authorization": f"Bearer {TOKEN}"})
    assert known.status_code == 429, "otherwise a short token could be guessed at any speed"


def test_a_long_right_token_is_accepted_while_others_guess(client: Client) -> None:
    """Behind a proxy, a script that still sends the old token has the same address."""
    token = "jg_" + "x" * 32
    browser = create_app(client, token=token).test_client()
    for _ in range(25):
        old = browser.get("/api/v1/locks", headers={"Authorization": "Bearer old"}).status_code
    assert old == 429
    assert browser.get("/api/v1/locks", headers={"Authorization": f"Bearer {token}"}).status_code == 200


@pytest.mark.usefixtures("own_server")
def test_behind_a_proxy_the_audit_log_has_the_address_of_the_caller(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = {"Authorization": f"Bearer {TOKEN}", "X-Forwarded-For": "198.51.100.9, 203.0.113.7"}
    for proxies, caller in (("", "127.0.0.1"), ("1", "203.0.113.7")):
        monkeypatch.setenv("JOBGUARD_WEB_PROXIES", proxies)
        api = create_app(client, token=TOKEN).test_client()
        changed = api.put(
            f"/api/v1/config/proxy{proxies}", json={"value": 1}, headers={**headers, "If-None-Match": "*"}
        )
        assert changed.status_code == 200, changed.text
        assert api.get("/api/v1/audit", headers=headers).json["items"][0]["by"] == f"api at {caller}"
    monkeypatch.setenv("JOBGUARD_WEB_PROXIES", "nginx")
    with pytest.raises(SystemExit, match="JOBGUARD_WEB_PROXIES = 'nginx' is not a number"):
        create_app(client, token=TOKEN)


def test_only_a_configured_proxy_says_at_which_address_people_see_the_pages(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    headers = {"Origin": "http://jobs.example.org", "X-Forwarded-Host": "jobs.example.org"}
    for proxies, status, prefix in (("", 403, ""), ("1", 303, "/jobs")):
        monkeypatch.setenv("JOBGUARD_WEB_PROXIES", proxies)
        browser = create_app(client, token=TOKEN).test_client()
        assert browser.post("/sign-in", data={"token": TOKEN}, headers=headers).status_code == status
        page = browser.get("/sign-in", headers={"X-Forwarded-Prefix": "/jobs"}).text
        assert f'href="{prefix}/static/style.css"' in page


@pytest.mark.parametrize("path", ["/", "/nothing", "/sign-in", "/api/v1/locks", "/static/live.js"])
def test_every_answer_has_the_security_headers(pages: FlaskClient, path: str) -> None:
    with pages.get(path) as answer:
        policy = answer.headers["Content-Security-Policy"]
    assert policy.startswith("default-src 'none'; script-src 'self'; style-src 'self'")
    assert "unsafe" not in policy
    assert "frame-ancestors 'none'" in policy
    assert answer.headers["X-Content-Type-Options"] == "nosniff"
    assert answer.headers["Referrer-Policy"] == "same-origin"


@pytest.mark.parametrize(
    "path",
    ["/", "/locks/", "/runs/", "/schedules/", "/config/", "/cluster/", "/audit/", "/nothing", "/sign-in"],
)
def test_pages_keep_to_the_content_security_policy(pages: FlaskClient, path: str) -> None:
    """They have no inline scripts, handlers or styles, and load nothing from other hosts."""
    page = pages.get(path).text
    assert not re.search(r"\son\w+=|\sstyle=|<style|javascript:", page)
    assert all("src=" in tag for tag in re.findall(r"<script[^>]*>", page))
    assert not re.search(r'(src|href|action)="(https?:)?//', page)


def test_probes_need_no_token(stranger: FlaskClient) -> None:
    assert (stranger.get("/livez").text, stranger.get("/readyz").text) == ("ok\n", "ok\n")


def test_pages_are_compressed_unless_a_link_could_add_text_to_them(pages: FlaskClient) -> None:
    """Otherwise the length of an encrypted answer could tell secrets in it."""
    accepted = {"Accept-Encoding": "gzip, br"}
    answer = pages.get("/", headers=accepted)
    assert answer.headers["Content-Encoding"] == "gzip"
    assert b"<h1" in gzip.decompress(answer.data)
    assert "Content-Encoding" not in pages.get("/").headers
    assert "Content-Encoding" not in pages.get("/config/?name=guess", headers=accepted).headers
