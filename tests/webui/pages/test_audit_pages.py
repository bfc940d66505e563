"""The audit log tells people and programs who changed what, when and why."""

import html
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from flask import Flask, url_for
from flask.testing import FlaskClient
from msgspec.structs import replace

from jobguard import Client, ConfigurationError, schedules
from jobguard.etcd.txn import put_op
from jobguard.observe import audit, locks, schedule_changes
from jobguard.operate.audited import Actor
from jobguard.operate.config import put_config
from jobguard.operate.release_holders import Then, release
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.operator import Audit
from tests.harness.sample_records import NOW, queue, run_of

ANN, BOB = Actor(by="ann", via="cli", reason="asked for"), Actor(by="bob", via="web", reason="it hangs")


def logged(client: Client, count: int, by: str = "ann", action: str = "release") -> None:
    keys, puts = Keys(client.namespace), []
    for number in range(count):
        at = NOW - timedelta(seconds=number + 1)
        entry = Audit(at=at, by=by, action=action, target=f"lock {number}", reason="r", via="cli")
        puts.append(put_op(keys.audit(at, by), encode(entry)))
    for start in range(0, count, 100):
        client.txn((), puts[start : start + 100])


def test_each_kind_of_change_says_what_it_did(client: Client, pages: FlaskClient, api: FlaskClient) -> None:
    assert "No changes yet" in pages.get("/audit/").text
    put_config(client, "batch", 250, actor=ANN)
    put_config(client, "batch", 300, actor=BOB)
    put_config(client, "smtp/password", "hunter2", actor=ANN)
    put_config(client, "mail", {"password": "hunter2", "host": "mx"}, actor=ANN)
    run_of(client, "digest", lease=client.grant(600).id)
    (lock,) = locks(client).items
    release(client, lock.id, revision=lock.revision, actor=BOB, then=Then.RERUN)
    schedules.add(client, "nightly", schedules.Definition(task="t", every_seconds=60), actor=ANN)
    schedules.pause(client, "nightly", actor=BOB)
    told = [(each["action"], each["by"], each["what"]) for each in api.get("/api/v1/audit").json["items"]]
    assert told[0] == ("pause", "bob", "until it is resumed")
    assert told[1] == ("add", "ann", "every 60 s, task t")
    assert told[2][2].startswith("from worker-1 pid 4242, token ")
    assert told[2][2].endswith(", to run again")
    assert told[5:] == [("config", "bob", "from 250 to 300"), ("config", "ann", "to 250")]
    page = pages.get("/audit/").text
    assert "hunter2" not in page + api.get("/api/v1/audit").text
    assert "it hangs" in page
    assert 'href="/config/value?key=batch"' in page


def test_the_end_of_a_pause_is_shown_in_utc_whichever_zone_it_was_given_in(
    client: Client, api: FlaskClient
) -> None:
    morning = datetime(2099, 12, 1, 6, tzinfo=ZoneInfo("Europe/Berlin"))
    schedules.add(client, "nightly", schedules.Definition(task="t", every_seconds=60), actor=ANN)
    (seen,) = schedules.list(client).items
    schedules.pause(client, "nightly", actor=BOB, until=morning)
    assert api.get("/api/v1/audit").json["items"][0]["what"] == "until 2099-12-01T05:00:00Z"
    with pytest.raises(schedules.ScheduleChanged, match="paused by bob until 2099-12-01T05:00:00Z"):
        schedules.resume(client, "nightly", actor=ANN, revision=seen.etag)
    with pytest.raises(ConfigurationError, match="until 2020-12-01T05:00:00Z would end in the past"):
        schedules.pause(client, "nightly", actor=BOB, until=morning.replace(year=2020))


def test_an_edit_has_links_to_its_job_and_its_revert(client: Client, pages: FlaskClient, app: Flask) -> None:
    schedules.add(client, "a/b?", schedules.Definition(task="t", every_seconds=60), actor=ANN)
    edited = schedules.change(client, "a/b?", schedules.Definition(task="t", every_seconds=90), actor=ANN)
    page = pages.get("/audit/").text
    with app.test_request_context():
        assert f'href="{url_for("schedules.show", id=edited.id)}"' in page
        assert f'href="{url_for("definitions.edit", id=edited.id, back=edited.revision - 1)}"' in page


def test_the_summary_of_an_edit_leaves_out_the_values_of_arguments(client: Client) -> None:
    mail = schedules.Definition(task="t", every_seconds=60, kwargs={"to": "ann"})
    schedules.add(client, "mail", mail, actor=ANN)
    schedules.change(client, "mail", replace(mail, kwargs={"to": "bob"}), actor=ANN)
    assert audit(client).items[0].what == "Keyword arguments: changed"


def test_entries_are_found_by_target_and_by_person(client: Client, pages: FlaskClient) -> None:
    with queue(client, "warehouse"):
        (lock,) = locks(client).items
        release(client, lock.id, revision=lock.revision, actor=BOB)
    put_config(client, "batch", 250, actor=ANN)
    assert "warehouse" not in pages.get("/audit/?by=ANN").text
    assert "batch" not in pages.get("/audit/?about=ware").text
    assert "No entry matches" in pages.get("/audit/?about=ware&by=ann").text


def test_pages_of_entries_lose_none(client: Client, pages: FlaskClient) -> None:
    logged(client, 120)
    found, path = 0, "/audit/?by=ann"
    for _ in range(3):
        page = pages.get(path).text
        found += page.count('<th scope="row">')
        rest = page.split("Pages of the audit log")[1]
        path = html.unescape(rest.split('href="')[-1].split('"')[0])
    assert found == 120
    assert ">Older</a>" not in page


@pytest.mark.slow
def test_a_search_reads_a_limited_number_of_entries_for_each_page(client: Client) -> None:
    """The next page goes on from there. So a page without a match does not read the whole log."""
    logged(client, 2100)
    first = audit(client, by="bob")
    assert (first.items, first.next_cursor is None) == ([], False)
    second = audit(client, by="bob", cursor=first.next_cursor)
    assert (second.items, second.next_cursor) == ([], None)
    assert schedule_changes(client).next_cursor is not None
