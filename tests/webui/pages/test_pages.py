"""The pages show what the store holds, whatever names it has."""

import msgspec
import pytest
from flask.testing import FlaskClient

from jobguard import Client
from jobguard.observe import BadCursor, run_id, runs
from jobguard.runs.keys import Keys
from jobguard.runs.records.run import Open, Verdict
from tests.harness.sample_records import NOW, done, ended, occurrence, put, queue, rejected, run_of

EVIL = "<script>alert('job')</script>/../ü?#%41"


def test_the_first_page_shows_leaders_runs_and_locks(client: Client, pages: FlaskClient) -> None:
    lease = client.grant(600).id
    for number, host in enumerate(("beat-1", "beat-2")):
        value = f'{{"host":"{host}","pid":{number},"since":"2026-11-24T02:00:00Z","kind":"election"}}'
        client.put(client.key("elections", "beat", f"{lease:x}", host), value, lease)
    rejected(client, run_of(client, "digest", lease=lease))
    with queue(client, "nightly export", contenders=2), queue(client, "uncontended"):
        page = pages.get("/").text
    for told in ("<strong>2</strong> beats", "on celery@w1", "digest", "nightly export", "host-0, 1 waiting"):
        assert told in page
    assert "uncontended" not in page
    leader, standby = pages.get("/workers/").text.partition('id="beats"')[2].split("<li>")[1:]
    assert all(("beat-1" in leader, "leader" in leader, "beat-2" in standby, "standby" in standby))
    assert "celery@w2 pid 99 rejected attempt 1: already running on worker-1 pid 4242" in page
    assert "<strong>1 of 1</strong> store nodes up" in page


def test_a_run_that_only_waited_is_no_rejected_delivery_on_the_first_page(
    client: Client, pages: FlaskClient
) -> None:
    run = run_of(client, "digest", lease=client.grant(600).id)
    rejected(client, run, reason="overlap")
    assert "Rejected deliveries" not in pages.get("/").text
    assert "Rejected deliveries" in pages.get(f"/runs/{run_id(run)}").text


def test_an_empty_store_says_what_to_do_next(pages: FlaskClient) -> None:
    page = pages.get("/").text
    for told in ("Get started", "No job is running", "jobguard run --once"):
        assert told in page
    assert "<article" not in page
    assert "<title>Now" in page
    assert "No value is set" in pages.get("/config/").text
    assert "No lock is held" in pages.get("/locks/").text
    assert "No runs yet" in pages.get("/runs/").text


def test_locks_show_holder_token_lease_and_waiters(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    with queue(client, "nightly export", contenders=3), queue(client, "other"):
        (lock,) = api.get("/api/v1/locks?name=nightly export").json["items"]
        page = pages.get("/locks/").text
        for told in ("nightly export", "host-0", "pid 100", "of 600 s", "alive"):
            assert told in page
        found = pages.get("/locks/?name=NIGHT").text
        assert "nightly export" in found
        assert ">other<" not in found
        detail = pages.get(f"/locks/{lock['id']}").text
        assert f"<dd>{lock['fencing_token']}</dd>" in detail
        for told in ("host-1", "host-2", "served in this order", "The process is not stopped"):
            assert told in detail


def test_names_are_escaped(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    with queue(client, EVIL):
        (lock,) = api.get("/api/v1/locks").json["items"]
        assert lock["name"] == EVIL
        assert api.get(f"/api/v1/locks/{lock['id']}").json["name"] == EVIL
        ended(client, done(EVIL, 5, Verdict.FAILED, EVIL))
        rejected(client, occurrence(EVIL, 5))
        (run,) = api.get("/api/v1/runs", query_string={"job": EVIL}).json["items"]
        for path in ("/", "/locks/", "/runs/", f"/locks/{lock['id']}", f"/runs/{run['id']}"):
            page = pages.get(path)
            assert page.status_code == 200
            assert "<script>alert" not in page.text


def test_a_run_shows_its_attempts_and_why(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    run_of(client, "digest", n=2, lease=client.grant(600).id)
    (run,) = api.get("/api/v1/runs").json["items"]
    assert (run["verdict"], run["attempts"]) == ("running", 2)
    page = pages.get(f"/runs/{run['id']}").text
    assert "celery@w1 pid 4242 has been running attempt 2" in page
    whole = api.get(f"/api/v1/runs/{run['id']}").json
    assert [(one["attempt"], one["host"]) for one in whole["history"]] == [(2, "worker-1")]


def test_a_run_leads_to_the_runs_before_and_after_it(client: Client, pages: FlaskClient) -> None:
    ended(client, *(done("digest", 3600 * hours) for hours in (1, 2, 3, 4)), done("digest2", 3600))
    ids = [run_id(occurrence("digest", 3600 * hours)) for hours in (1, 2, 3, 4)]
    shown = pages.get(f"/runs/{ids[1]}").text
    assert [id in shown for id in ids] == [True, True, True, False]
    assert "Run after" not in pages.get(f"/runs/{ids[0]}").text
    assert "Run before" not in pages.get(f"/runs/{ids[3]}").text


def test_a_run_shows_its_rejected_deliveries(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    run_of(client, "digest", lease=client.grant(600).id)
    (run,) = api.get("/api/v1/runs").json["items"]
    assert "Rejected deliveries" not in pages.get(f"/runs/{run['id']}").text
    rejected(client, occurrence("digest", 5))
    rejected(client, occurrence("another"), slot=1)
    page = pages.get(f"/runs/{run['id']}").text
    assert page.count("rejected attempt 1") == 1


def test_a_skipped_run_names_who_rejected_it_and_the_run_in_its_way(
    client: Client, pages: FlaskClient, api: FlaskClient
) -> None:
    going = run_of(client, "digest", lease=client.grant(600).id)
    why = f"{going.stamp} is running on worker-1 pid 4242 since {going.stamp}, renewed 3 s ago"
    by = {"host": "worker-2", "pid": 99, "worker": "celery@w2"}
    skipped = msgspec.structs.replace(done("digest", 1, Verdict.SKIPPED, why), **by)
    paused = done("paused", 1, Verdict.SKIPPED, f"the job was paused by {EVIL}: it is late")
    ended(client, skipped, paused)
    going_id, skipped_id, paused_id = map(run_id, (going, skipped.occurrence, paused.occurrence))
    assert api.get(f"/api/v1/runs/{skipped_id}").json["blocked_by"] == going_id
    assert api.get(f"/api/v1/runs/{paused_id}").json["blocked_by"] is None
    page = pages.get(f"/runs/{skipped_id}").text
    for told in (
        f'href="/runs/{going_id}"',
        "was running on worker-1 pid 4242",
        "<dt>Rejected by</dt><dd>celery@w2 pid 99",
        "<dt>Attempts</dt><dd>0</dd>",
    ):
        assert told in page
    assert "Ran on</dt>" not in page
    listed = pages.get("/runs/?verdict=skipped").text
    assert f'href="/runs/{going_id}"' in listed
    assert "worker-2" not in listed  # it did not run there


def test_a_run_whose_worker_lost_its_lease_is_not_called_running(client: Client, api: FlaskClient) -> None:
    run_of(client, "digest", lease=(lease := client.grant(600).id))
    client.revoke(lease)
    (run,) = api.get("/api/v1/runs").json["items"]
    assert run["verdict"] == "lapsed"
    assert run["fencing_token"] is None


def test_runs_are_found_by_job_and_verdict(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    ended(client, *(done("a", age) for age in range(10, 15)), done("b", 3, Verdict.LATE, "nobody came"))
    assert {run["job"] for run in api.get("/api/v1/runs?job=a").json["items"]} == {"a"}
    (late,) = api.get("/api/v1/runs?verdict=late").json["items"]
    assert (late["job"], late["reason"]) == ("b", "nobody came")
    assert "nobody came" in pages.get("/runs/?verdict=late").text
    assert "No run matches" in pages.get("/runs/?job=c").text


@pytest.mark.slow
def test_pages_of_runs_lose_none_and_repeat_none(client: Client) -> None:
    """Verdicts that were written in one revision have no order, and a page may end among them."""
    keys = Keys(client.namespace)
    records = [done(f"job{n % 7}", 100 + n) for n in range(60)]
    for first in range(0, 60, 20):
        ops = [(keys.done(each.occurrence), each) for each in records[first : first + 20]]
        write_together(client, ops)
    put(client, keys.open(occurrence("going")), Open(n=1, r=0, job="going", nominal=NOW, task="t"))
    for limit in (1, 7, 20, 21, 60):
        found, cursor, pages_read = [], None, 0
        while True:
            page = runs(client, limit=limit, cursor=cursor)
            found += [(run.job, run.nominal_time) for run in page.items]
            pages_read += 1
            cursor = page.next_cursor
            if cursor is None:
                break
        assert len(found) == len(set(found)) == 61, limit
        assert found[0][0] == "going"
        assert pages_read <= 60 // limit + 1


def write_together(client: Client, ops: list[tuple[bytes, object]]) -> None:
    from jobguard.client import put_op
    from jobguard.runs.records.encoding import encode

    client.txn(success=[put_op(key, encode(record)) for key, record in ops])  # type: ignore[arg-type]


def test_filtered_pages_go_on_where_the_last_one_stopped(client: Client) -> None:
    ended(client, *(done("a", n, Verdict.LATE if n % 10 == 0 else Verdict.RAN) for n in range(1, 51)))
    first = runs(client, verdict="late", limit=3)
    second = runs(client, verdict="late", limit=3, cursor=first.next_cursor)
    assert [len(first.items), len(second.items)] == [3, 2]
    assert second.next_cursor is None


def test_an_invalid_cursor_is_a_bad_request(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    with pytest.raises(BadCursor):
        runs(client, cursor="zzz")
    answer = api.get("/api/v1/runs?cursor=zzz")
    assert (answer.status_code, answer.json["type"]) == (400, "urn:jobguard:problem:bad-cursor")
    assert pages.get("/runs/?cursor=zzz").status_code == 400


@pytest.mark.parametrize("path", ["/locks/zzz", "/runs/zzz", "/locks/bG9ja3M", "/nothing"])
def test_a_missing_object_has_a_page_that_says_so(pages: FlaskClient, path: str) -> None:
    answer = pages.get(path)
    assert answer.status_code == 404
    assert "<h1>Not" in answer.text


def test_the_menu_follows_the_root_of_each_request(pages: FlaskClient) -> None:
    for root in ("", "/ops", ""):
        page = pages.get("/audit/", environ_overrides={"SCRIPT_NAME": root}).text
        assert f'href="{root}/workers/"' in page
        assert f'href="{root}/static/style.css"' in page
