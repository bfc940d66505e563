"""The Django app in a real site: who reaches the web UI, what the admin shows and starts, and the command."""

import json
import re
import socket
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from html import unescape

import pytest
from msgspec.structs import replace

from jobguard import Client, observe, schedules
from jobguard.observe.facts.schedules import defined
from jobguard.operate import people
from jobguard.operate.holds import KeptHold
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import DJANGO_CELERY_BEAT, Identity
from jobguard_webui import auth, create_app
from tests.django.conftest import JOBS, PATIENT, ROWS, Browser, Server, Site
from tests.harness.sample_records import NOT_SOON, done, ended, put
from tests.harness.stores import eventually
from tests.webui.stored_jobs import audits

pytestmark = pytest.mark.slow

ANN = schedules.Actor("ann", "cli", "for a test")
ROLES = ("viewer", "operator", "admin")


@pytest.fixture(scope="module", autouse=True)
def jobs(site: Site) -> None:
    """Store the jobs as a beat has read them. Two rows have been edited since."""
    for name in ("<b>billing", "digest", "paused", "manual", "edited", "disabled", "payroll"):
        args = ["former"] if name in ("edited", "disabled") else [name]
        definition = schedules.Definition(task="t.nightly", cron="0 0 29 2 *", args=args)
        schedules.add(site.client, name, definition, actor=ANN)
        stored = replace(defined(site.client, name).record, source=DJANGO_CELERY_BEAT)
        put(site.client, Keys(site.client.namespace).schedule(name), stored)
    ended(site.client, done("<b>billing", 10, Verdict.FAILED), done("digest", 10))
    schedules.pause(site.client, "paused", actor=ANN)
    schedules.add(
        site.client, "tidy", schedules.Definition(task="t.nightly", cron=NOT_SOON, args=[1]), actor=ANN
    )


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
        hidden = {*auth.NOT_FOR_VIEWERS, "definitions.new"}
        return endpoint in auth.FOR_VIEWERS or (method == "GET" and endpoint not in hidden)
    return role == "admin" or endpoint not in {*auth.ADMINS_ONLY, "definitions.new", "definitions.add"}


def is_api(path: str) -> bool:
    return path.startswith("/api/") or path == "/metrics"


def triggered(client: Client) -> list[tuple[str, str]]:
    found = [(each.target, each.by) for each in audits(client) if each.action == "trigger"]
    return [each for each in found if each[0] != "schedule payroll"]


# --- who reaches the web UI ---


@pytest.mark.parametrize("user", ["", "customer", "unverified", "editor", "tenant"])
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


def job_form(task: str, args: str, every: str = "300d") -> dict[str, str]:
    return {"job": "new", "task": task, "args": args, "kind": "every", "every": every, "reason": "a test"}


def abilities(browser: Browser) -> set[str]:
    """Try each thing in the admin and on our pages. The row `payroll` is the eighth."""
    job, found = f"{JOBS}/schedules/{observe.job_id('payroll')}", set()
    if any(re.search("&(quot|#34);payroll", browser.get(each).text) for each in (f"{ROWS}8/change/", job)):
        found.add("read")
    browser.get("/login/")
    browser.post_to_django(ROWS, action="run_tasks", _selected_action=8)
    said = browser.get(ROWS).text
    started = browser.ask("POST", f"{job}/trigger", {"warned": "yes"}).headers.get("Location", "")
    if re.search("1 task was successfully run|A new run", said) or "/runs/" in started:
        found.add("start")
    preview = browser.ask("POST", f"{JOBS}/schedules/new", job_form("t.refund", "[4711]"))
    if 200 in (browser.get(f"{ROWS}add/").status_code, preview.status_code):
        found.add("choose a task")
    return found


def test_only_a_permission_of_ours_lets_a_user_read_or_start_more_than_without_the_app(
    site: Site, servers: dict[str, Server]
) -> None:
    everything = {"read", "start", "choose a task"}
    # What each user can do without the app, and what it adds.
    expected: dict[str, tuple[set[str], set[str]]] = {
        "": (set(), set()),
        "customer": (set(), set()),
        "unverified": (set(), set()),
        "editor": (set(), set()),
        "tenant": ({"choose a task"}, set()),
        "reader": ({"read", "start"}, set()),
        "planner": (everything, set()),
        "zoë": (everything, set()),
        "viewer": (set(), {"read"}),
        "operator": (set(), {"read", "start"}),
        "planning-operator": (everything, set()),
        "admin": (set(), everything),
    }
    with site.served(SITE_HAS_NO_APP="1") as plain:
        before = {user: abilities(plain.browser(user)) for user in expected}
    after = {user: abilities(servers["wsgi"].browser(user)) for user in expected}
    assert {user: (before[user], after[user] - before[user]) for user in expected} == expected
    assert all(before[user] <= after[user] for user in expected)


def test_an_operator_changes_a_jobs_times_but_not_its_call(site: Site, servers: dict[str, Server]) -> None:
    operator, edit = servers["wsgi"].browser("operator"), f"{JOBS}/schedules/{observe.job_id('tidy')}/edit"
    same = job_form("t.nightly", "[1]") | {"step": "save"}
    for change in (
        {"task": "t.refund"},
        {"args": "[2]"},
        {"kwargs": '{"a": 1}'},
        {"options": '{"queue": "a"}'},
    ):
        refused = operator.ask("POST", edit, same | change)
        assert (refused.status_code, "change_periodictask" in refused.text) == (403, True)
    assert schedules.get(site.client, "tidy").cron == NOT_SOON
    assert operator.ask("POST", edit, same).status_code == 303
    assert "New job…" not in operator.get(f"{JOBS}/schedules/").text
    planner = servers["wsgi"].browser("planning-operator")
    assert "New job…" in planner.get(f"{JOBS}/schedules/").text
    assert planner.ask("POST", edit, same | {"args": "[2]"}).status_code == 303
    assert schedules.get(site.client, "tidy").args == [2]


@pytest.mark.parametrize(
    ("user", "lacks"),
    [
        ("customer", "is_staff"),
        ("unverified", "sign in there"),
        ("editor", "jobguard.view"),
        ("reader", "jobguard.operate"),
        ("operator", "jobguard.administer"),
    ],
)
def test_a_refusal_says_what_is_missing(servers: dict[str, Server], user: str, lacks: str) -> None:
    answer = servers["wsgi"].browser(user).ask("POST", f"{JOBS}/schedules/new")
    assert (answer.status_code, lacks in answer.text) == (403, True)


def test_the_admin_and_the_pages_link_to_each_other(servers: dict[str, Server]) -> None:
    viewer, editor = (servers["wsgi"].browser(each) for each in ("viewer", "editor"))
    assert re.search(rf'href="{JOBS}/"[^>]*>Scheduled jobs<', viewer.get("/admin/").text)
    assert 'href="/admin/">Site admin<' in viewer.get(f"{JOBS}/").text
    assert JOBS not in editor.get("/admin/").text


def test_an_impossible_port_is_no_error_of_the_site(servers: dict[str, Server]) -> None:
    assert servers["wsgi"].browser().get(f"{JOBS}/metrics", Host="127.0.0.1:99999").status_code == 401


def test_the_pages_obey_the_admin_below_whose_path_they_are(site: Site) -> None:
    done = site.python("-m", "tests.django.project.two_admins")
    answers = ["a lax second site: 403", "an own first page: 403", "a strict second site: 200"]
    answers += ["signed out: /admin/login/?next=/admin/jobguard/", "signed out: /auth/?next=/jobs/"]
    assert done.stdout.splitlines() == answers, done.stderr


def test_pages_link_below_the_prefix(server: Server) -> None:
    browser = server.browser("viewer")
    page = browser.get(f"{JOBS}/schedules/?name=dig%C3%A9")
    assert "viewer, viewer" in page.text
    assert 'value="digé"' in page.text
    assert "default-src 'none'" in page.headers["Content-Security-Policy"]
    links = re.findall(r'(?:href|src)="(/[^"]*)', page.text)
    assert [each for each in links if not each.startswith(f"{JOBS}/")] == ["/admin/"]
    style = browser.get(f"{JOBS}/static/style.css")
    assert (style.status_code, style.headers["Content-Type"]) == (200, "text/css; charset=utf-8")
    assert (
        browser.get(f"{JOBS}/static/style.css", **{"If-None-Match": style.headers["ETag"]}).status_code == 304
    )
    assert browser.get(f"{JOBS}/runs").headers["Location"] == f"{server.url}{JOBS}/runs/"


def test_links_keep_the_prefix_that_a_proxy_has_cut_off(site: Site) -> None:
    with site.served("asgi", SITE_PREFIX="/shop") as server:
        assert f'href="/shop{JOBS}/runs/"' in server.browser("viewer").get(f"{JOBS}/").text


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


def test_the_admin_shows_states_and_verdicts_with_links(site: Site, server: Server) -> None:
    browser = server.browser("zoë")
    eventually(lambda: ">no beat leads<" in rows(browser)["digest"])
    with site.client.election("beat"):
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
    assert ROWS not in server.browser("operator").get(job).text, "they may not open that row"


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


def test_a_review_app_that_has_inherited_the_store_starts_none_of_its_jobs(site: Site) -> None:
    keys, broker, before = Keys(site.client.namespace), "redis://production:6379/0", triggered(site.client)
    with site.client.session(600) as workers, site.served(**PATIENT) as review:
        owner = Identity(id="production", since=datetime.now(UTC), broker=broker)
        put(site.client, keys.identity(), owner, workers.lease_id)
        site.client.put(keys.consumer(broker, "w1", lease=1), b'{"v":1}', workers.lease_id)
        browser = review.browser("zoë")
        assert "belong to another environment" in run_selected(browser, "digest")
        assert "an ordinary call with ['digest']" in review.log.read_text()
        refused = browser.ask("POST", f"{JOBS}/schedules/{observe.job_id('digest')}/trigger")
        assert (refused.status_code, "belong to another environment" in refused.text) == (403, True)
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
            browser = server.browser("zoë")
            assert "the store does not answer in time" in rows(browser)["digest"]
            assert "No run of digest was started" in run_selected(browser, "digest")


def test_with_jobguard_off_the_admin_is_as_it_was(site: Site) -> None:
    with site.served(JOBGUARD_ENABLED="0", JOBGUARD_TIMEOUT="no concern of a site that has it off") as server:
        browser = server.browser("zoë")
        assert re.findall(r"field-(\w+)", rows(browser)["digest"]) == ["name", "enabled", "own_column"]
        assert "1 task was successfully run" in run_selected(browser, "digest")
        assert JOBS not in browser.get("/admin/").text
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
