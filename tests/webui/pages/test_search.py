"""One field finds jobs, runs that go on, locks and configuration keys."""

import cProfile
import re

import pytest
from flask.testing import FlaskClient

from jobguard import Client, observe
from jobguard.etcd.txn import put_op
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Verdict
from jobguard.runs.records.schedule import StoredSchedule
from jobguard.runs.records.subtasks import SubtaskError, Tally
from jobguard_webui import reading
from tests.harness.clocks import HOUR_S
from tests.harness.sample_records import NOW, done, ended, put, queue, run_of
from tests.harness.stores import Kind
from tests.webui.stored_jobs import fail, path_of, planned_by_hand


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


def found(pages: FlaskClient, text: str) -> dict[str, list[str]]:
    """Return the names in each section of the results."""
    page = pages.get("/search/", query_string={"q": text}).text
    sections = re.findall(r'<h2 id="h-(\w+)">(.*?)</section>', page, re.DOTALL)
    return {kind: re.findall(r'class="name[^>]*>([^<]+)</a>', section) for kind, section in sections}


def test_all_kinds_of_things_are_found_by_a_part_of_their_names(client: Client, pages: FlaskClient) -> None:
    for job in ("mail.digest", "digest", "billing"):
        planned_by_hand(client, job)
    run_of(client, "mail.digest", lease=client.grant(600).id)
    client.put(client.key("config", "digest", "batch"), "500")
    with queue(client, "digests"):
        assert found(pages, "DIGEST") == {
            "jobs": ["digest", "mail.digest"],
            "runs": ["mail.digest"],
            "locks": ["digests"],
            "keys": ["digest/batch"],
        }
        assert found(pages, "w1") == {"runs": ["mail.digest"]}


def test_a_job_is_found_by_its_error(client: Client, pages: FlaskClient) -> None:
    fail(client, "a", "b", error="<b>no</b> route to host")
    assert found(pages, "no</b> route") == {"jobs": ["a", "b"], "ended": ["b", "a"]}


def test_an_error_is_found_after_its_job_has_recovered(
    client: Client, pages: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail(client, "a", "b", error="No route to host")
    ended(client, done("a", 1), done("b", 1))
    assert found(pages, "no ROUTE") == {"ended": ["b", "a"]}
    monkeypatch.setattr("jobguard_webui.pages.search.SHOWN", 1)
    (older,) = re.findall(r'href="([^"]+)">Search the errors of older', pages.get("/search/?q=route").text)
    assert ">a</a>" in pages.get(older.replace("&amp;", "&")).text


def test_if_only_one_job_is_found_its_page_opens(client: Client, pages: FlaskClient) -> None:
    planned_by_hand(client, "digest")
    ended(client, done("digest", 60, Verdict.RAN))
    answer = pages.get("/search/?q=dig")
    assert (answer.status_code, answer.headers["Location"]) == (302, path_of("digest"))


def test_the_only_job_with_a_name_hides_no_error_of_another(client: Client, pages: FlaskClient) -> None:
    planned_by_hand(client, "routes")
    fail(client, "billing", error="No route to host")
    ended(client, done("billing", 1))
    assert found(pages, "route") == {"jobs": ["routes"], "ended": ["billing"]}


def test_what_is_not_found_is_repeated_as_text(client: Client, pages: FlaskClient) -> None:
    page = pages.get("/search/?q=<script>").text
    assert "matches “&lt;script&gt;”" in page
    assert "<script>" not in page
    assert "or part of the name" in pages.get("/search/?q=+").text


@pytest.mark.slow
def test_five_thousand_jobs_are_searched_at_once(
    client: Client, pages: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("FRESH_S", "STILL_SHOWN_S"):
        monkeypatch.setattr(reading, name, HOUR_S)
    keys = Keys(client.namespace)
    for first in range(0, 5000, 100):
        jobs = [f"team{number % 50}.job{number}" for number in range(first, first + 100)]
        stored = [
            StoredSchedule(job=job, task="t", text="every 1 d", fingerprint="every 86400000000 us", since=NOW)
            for job in jobs
        ]
        client.txn(success=[put_op(keys.schedule(each.job), encode(each)) for each in stored])
    assert "All 100" in pages.get("/search/?q=team7.").text  # reads the store for the first time
    with cProfile.Profile() as profile:
        assert "job4999" in pages.get("/search/?q=job499").text
    assert sum(each.callcount for each in profile.getstats()) < 60 * 5000, "it takes 30 calls for each job"


def test_a_run_is_found_by_the_id_or_the_error_of_a_failed_subtask(
    client: Client, pages: FlaskClient
) -> None:
    run = done("digest", 60)
    ended(client, run)
    task_id = "0b0e0f10-1111-4222-8333-444455556666"
    error = SubtaskError(task="mail", error="KeyError: no such mailbox", count=1, task_ids=[task_id])
    put(client, Keys(client.namespace).subtasks(run.occurrence), Tally(sent=1, failed=1, errors=[error]))
    address = f"/runs/{observe.run_id(run.occurrence)}"
    assert pages.get(f"/search/?q={task_id}").location == address
    assert address in pages.get("/search/?q=Mailbox").text
