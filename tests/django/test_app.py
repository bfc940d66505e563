"""The Django app in a real site: who reaches the web UI, what the admin shows and starts, and the command."""

import json
import re
import socket
from collections.abc import Iterator
from datetime import timedelta
from html import unescape

import pytest
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.observe.facts.schedules import defined
from jobguard.operate import people
from jobguard.operate.holds import KeptHold
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import DJANGO_CELERY_BEAT
from jobguard_webui import auth, create_app
from tests.django.conftest import JOBS, ROWS, Browser, Server, Site
from tests.harness.sample_records import done, ended, put
from tests.harness.stores import eventually
from tests.webui.test_schedule_pages import audits

ANN = schedules.Actor("ann", "cli", "for a test")
ROLES = ("viewer", "operator", "admin")


@pytest.fixture(scope="module", autouse=True)
def jobs(site: Site) -> None:
    """Store the jobs as a beat has read them. Two rows have been edited since."""
    for name in ("<b>billing", "digest", "paused", "manual", "edited", "disabled"):
        args = ["former"] if name in ("edited", "disabled") else [name]
        definition = schedules.Definition(task="t.nightly", cron="0 0 29 2 *", args=args)
        schedules.add(site.client, name, definition, actor=ANN)
        stored = replace(defined(site.client, name).record, source=DJANGO_CELERY_BEAT)
        put(site.client, Keys(site.client.namespace).schedule(name), stored)
    ended(site.client, done("<b>billing", 10, Verdict.FAILED), done("digest", 10))
    schedules.pause(site.client, "paused", actor=ANN)


@pytest.fixture(params=["wsgi", "asgi"])
def server(request: pytest.FixtureRequest, servers: dict[str, Server]) -> Server:
    return servers[request.param]


def routes(client: Client) -> Iterator[tuple[str, str, str]]:
    """Yield the endpoint, method and path of each route of the web UI, also of those that are added later."""
    for rule in create_app(client, token="unused").url_map.iter_rules():
        for method in sorted((rule.methods or set()) - {"OPTIONS", "HEAD"}):
            yield rule.endpoint, method, re.sub(r"<.*?>", "x", rule.rule)


def may(role: str, endpoint: str, method: str) -> bool:
    if role == "viewer":
        return endpoint in auth.FOR_VIEWERS or (method == "GET" and endpoint not in auth.NOT_FOR_VIEWERS)
    return role == "admin" or endpoint not in auth.ADMINS_ONLY


def is_api(path: str) -> bool:
    return path.startswith("/api/") or path == "/metrics"


def triggered(client: Client) -> list[tuple[str, str]]:
    return [(each.target, each.by) for each in audits(client) if each.action == "trigger"]


# --- who reaches the web UI ---


@pytest.mark.parametrize("user", ["", "customer", "unverified"])
def test_no_route_opens_for_other_users(site: Site, servers: dict[str, Server], user: str) -> None:
    browser = servers["wsgi"].browser(user)
    for _, method, path in routes(site.client):
        answer = browser.ask(method, JOBS + path)
        if is_api(path):
            assert answer.status_code == 401, (method, path)
        elif not user and method == "GET":
            assert answer.headers["Location"] == f"/admin/login/?next={JOBS}{path}"
        else:
            assert answer.status_code == 403, (method, path)
        assert site.client.namespace not in answer.text


@pytest.mark.parametrize("role", ROLES)
def test_each_route_obeys_the_role(site: Site, servers: dict[str, Server], role: str) -> None:
    browser, program = servers["wsgi"].browser(role), servers["wsgi"].browser()
    bearer = f"Bearer {people.add(site.client, f'{role}-program', role, actor=ANN)}"  # type: ignore[arg-type]
    eventually(lambda: program.get(f"{JOBS}/metrics", Authorization=bearer).ok, what="the token is known")
    assert program.get(f"{JOBS}/metrics").status_code == 401, "the site's cache has kept the answer"
    for endpoint, method, path in routes(site.client):
        status = browser.ask(method, JOBS + path).status_code
        if endpoint.startswith("session."):  # no token opens the pages
            assert status in (403, 404), (method, path)
            continue
        if is_api(path):
            assert status == 401, (method, path)
            status = program.ask(method, JOBS + path, Authorization=bearer).status_code
        assert status < 500, (method, path)
        assert (status not in (401, 403)) == may(role, endpoint, method), (method, path, status)


def test_pages_link_below_the_prefix(server: Server) -> None:
    browser = server.browser("viewer")
    page = browser.get(f"{JOBS}/schedules/?name=dig%C3%A9")
    assert "viewer, viewer" in page.text
    assert 'value="digé"' in page.text
    assert "default-src 'none'" in page.headers["Content-Security-Policy"]
    assert all(each.startswith(f"{JOBS}/") for each in re.findall(r'(?:href|src)="(/[^"]*)', page.text))
    style = browser.get(f"{JOBS}/static/style.css")
    assert (style.status_code, style.headers["Content-Type"]) == (200, "text/css; charset=utf-8")
    assert (
        browser.get(f"{JOBS}/static/style.css", **{"If-None-Match": style.headers["ETag"]}).status_code == 304
    )
    assert browser.get(f"{JOBS}/runs").headers["Location"] == f"{server.url}{JOBS}/runs/"


@pytest.mark.parametrize(("first", "second"), [("wsgi", "asgi"), ("asgi", "wsgi")])
def test_a_change_names_the_user_and_another_worker_confirms_it(
    site: Site, servers: dict[str, Server], first: str, second: str
) -> None:
    browser, job = servers[first].browser("zoë"), f"{JOBS}/schedules/{observe.job_id('manual')}"
    assert browser.ask("POST", f"{job}/pause", {"reason": f"über {first}"}).headers["Location"] == job
    assert "manual is paused" in Browser(servers[second].url, browser.cookies).get(job).text
    assert ("zoë", f"über {first}") in [(each.by, each.reason) for each in audits(site.client)]
    schedules.resume(site.client, "manual", actor=ANN)


@pytest.mark.parametrize("headers", [{"Origin": "http://other.example"}, {"Sec-Fetch-Site": "cross-site"}])
def test_another_site_cannot_send_a_form(site: Site, server: Server, headers: dict[str, str]) -> None:
    pause = f"{JOBS}/schedules/{observe.job_id('digest')}/pause"
    assert server.browser("admin").ask("POST", pause, {"reason": "forged"}, **headers).status_code == 403
    assert not observe.schedule(site.client, "digest").paused


def test_without_a_shared_token_none_is_accepted_or_printed(server: Server) -> None:
    for offered in ("Bearer ", "Bearer \xa0", "Bearer None"):
        assert server.browser().get(f"{JOBS}/metrics", Authorization=offered).status_code == 401
    assert "token" not in server.log.read_text().lower()


# --- the admin ---


def rows(browser: Browser) -> dict[str, str]:
    """Return the HTML of each row of the admin's list, by its name."""
    found = re.findall(r"<tr>(.*?field-name.*?)</tr>", browser.get(ROWS).text)
    return {unescape(re.findall(r'field-name"><a [^>]*>(.*?)<', row)[0]): row for row in found}


def run_selected(browser: Browser, *names: str) -> str:
    """Press the button, and return the messages that follow."""
    ids = [re.findall(r'value="(\d+)"', row)[0] for name, row in rows(browser).items() if name in names]
    assert browser.post_to_django(ROWS, action="run_tasks", _selected_action=ids).status_code == 302
    return "\n".join(re.findall(r'<li class="(?:success|warning|error|info)">.*', browser.get(ROWS).text))


def test_the_admin_shows_states_and_verdicts_with_links(server: Server) -> None:
    browser = server.browser("zoë")
    found = eventually(lambda: (each := rows(browser)) and "> unknown<" not in each["digest"] and each)
    states = {
        name: re.sub("<.*?>", "", re.findall(r'job_state">(.*?)</td>', row)[0]) for name, row in found.items()
    }
    expected = {"<b>billing": "failed", "digest": "healthy", "paused": "paused", "unread": "not planned"}
    assert {name: states[name].strip() for name in expected} == expected
    assert all("own cell" in row and "<b>" not in row for row in found.values())
    job, run = re.findall(rf'href="({JOBS}/[^"]*)">failed<', found["<b>billing"])
    assert "worker-1" in browser.get(run).text
    (row,) = re.findall(r'href="([^"]*)">in the Django admin', browser.get(job).text)
    assert 'value="&lt;b&gt;billing"' in browser.get(row).text
    assert "/admin/" not in server.browser("operator").get(job).text, "they may not open that row"


def test_the_button_starts_a_guarded_run_and_no_ordinary_call(site: Site, servers: dict[str, Server]) -> None:
    server = servers["asgi"]
    said = run_selected(server.browser("zoë"), "manual")
    assert "Own action" in said
    assert re.search(
        rf'<a href="{JOBS}/runs/.*new run</a> of “manual” is planned. It waits until a beat leads', said
    )
    assert triggered(site.client) == [("schedule manual", "zoë")]
    assert "an ordinary call" not in server.log.read_text()
    kept = KeptHold(site.client, ANN, lasts=timedelta(hours=1), ttl_s=600)
    try:
        assert "It waits until the hold by user ann" in run_selected(server.browser("zoë"), "manual")
    finally:
        kept.end()


def test_no_row_runs_with_former_arguments(site: Site, servers: dict[str, Server]) -> None:
    server, before = servers["wsgi"], triggered(site.client)
    said = run_selected(server.browser("zoë"), "edited", "disabled", "unread")
    assert "last edit of “edited”, so it was not started" in said
    assert said.count("not guarded or recorded") == 2
    assert sorted(re.findall(r"an ordinary call with \['(\w+)", server.log.read_text())) == [
        "disabled",
        "unread",
    ]
    assert triggered(site.client) == before


# --- the site is never worse for it ---


def test_with_a_store_that_hangs_the_admin_opens_and_no_one_gets_a_mail(site: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with site.served(JOBGUARD_ENDPOINTS=url, JOBGUARD_TIMEOUT="0.2") as server:
            browser = server.browser("zoë")
            assert "> unknown<" in rows(browser)["digest"]
            assert "No run of digest, manual was started" in run_selected(browser, "digest", "manual")
            assert browser.get(f"{JOBS}/").status_code == 503
            assert not re.findall("an ordinary call|Subject:", server.log.read_text())


def test_the_admin_does_not_wait_as_long_as_the_workers_would(site: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with site.served("asgi", JOBGUARD_ENDPOINTS=url, JOBGUARD_TIMEOUT="1h") as server:
            assert "the store does not answer in time" in rows(server.browser("zoë"))["digest"]


def test_with_jobguard_off_the_admin_is_as_it_was(site: Site) -> None:
    with site.served(JOBGUARD_ENABLED="0", JOBGUARD_TIMEOUT="no concern of a site that has it off") as server:
        browser = server.browser("zoë")
        assert re.findall(r"field-(\w+)", rows(browser)["digest"]) == ["name", "enabled", "own_column"]
        assert "1 task was successfully run" in run_selected(browser, "digest")
        assert "JOBGUARD_ENABLED=1" in browser.get(f"{JOBS}/").text
        assert server.browser().get(f"{JOBS}/metrics").status_code == 404


def test_a_wrong_setting_is_explained_only_to_staff(site: Site) -> None:
    with site.served(JOBGUARD_TIMEOUT="soon") as server:
        browser = server.browser("zoë")
        assert "JOBGUARD_TIMEOUT" in rows(browser)["digest"]
        assert "JOBGUARD_TIMEOUT = 'soon' cannot be used" in browser.get(f"{JOBS}/").text
        assert "soon" not in server.browser().get(f"{JOBS}/metrics").text


def test_a_projects_tests_start_no_real_job(site: Site) -> None:
    before = triggered(site.client)
    tested = site.manage("test", "tests.django.project.own_tests")
    assert (tested.returncode, "Ran 3 tests" in tested.stderr) == (0, True), tested.stderr
    assert triggered(site.client) == before


def test_djangos_own_commands_find_nothing_to_do_and_load_no_flask(site: Site) -> None:
    """A worker runs the checks, too, and may have no Flask."""
    code = """
import sys
from django.core.management import call_command
call_command("check", fail_level="WARNING")
call_command("makemigrations", check=True, dry_run=True)
call_command("dumpdata", all=True, output="dump.json")
assert not {"flask", "jobguard.client"} & set(sys.modules)
"""
    ran = site.python("-c", f"import django; django.setup(){code}")
    assert ran.returncode == 0, ran.stdout + ran.stderr


# --- manage.py jobguard ---


def test_the_command_has_the_projects_settings_and_our_exit_codes(site: Site) -> None:
    settings = "--settings=tests.django.project.settings"
    listed = site.manage("jobguard", "schedules", "list", settings, "-o", "json", DJANGO_SETTINGS_MODULE="")
    assert "digest" in [each["job"] for each in json.loads(listed.stdout)["items"]], listed.stderr
    refused = site.manage("jobguard", "trigger", "digets", "--reason", "a typo", SITE_IMPORTS_NO_APP="1")
    assert (refused.returncode, "did you mean 'digest'?" in refused.stderr) == (3, True)
