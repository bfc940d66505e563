"""The configuration's pages show what is set, and set a value only if it is still the one that was shown."""

import html
import re
from typing import Any
from unittest.mock import Mock

import pytest
from flask.testing import FlaskClient

from jobguard import Client, Unavailable, observe
from jobguard.inputs.masking import MASK
from jobguard.live_config.values import editable_text, read_value
from jobguard.observe.ids import opaque
from jobguard.operate.audited import Actor
from jobguard.operate.config import delete_config, put_config
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from tests.harness.config_readers import silent_reader
from tests.webui.conftest import OURS

ANN = Actor(by="ann", via="test", reason="first")


def put(client: Client, key: str, value: Any) -> int:
    put_config(client, key, value, actor=ANN)
    return observe.config_value(client, key).revision


def save(pages: FlaskClient, key: str, value: str, revision: int, **more: str) -> Any:
    data = {"key": key, "value": value, "revision": str(revision), **more}
    return pages.post("/config/value", data=data, headers=OURS)


def field(page: str) -> str:
    """Return the text of the value's field, as a browser reads it."""
    found = re.search(r"<textarea[^>]*>\n(.*?)</textarea>", page, re.DOTALL)
    assert found
    return html.unescape(found[1])


def test_values_are_listed_and_found_by_key(client: Client, pages: FlaskClient) -> None:
    assert "No value is set" in pages.get("/config/").text
    put(client, "digest/sender", "news@example.org")
    put(client, "smtp/password", "hunter2")
    text = pages.get("/config/").text
    assert "news@example.org" in text
    assert "hunter2" not in text
    assert "news@example.org" not in pages.get("/config/?name=SMTP").text
    assert "No key has" in pages.get("/config/?name=x").text


def test_a_long_list_comes_in_pages(client: Client, pages: FlaskClient) -> None:
    for number in range(101):
        client.put(client.key("config", f"key{number:03}"), "1")
    first = pages.get("/config/?name=key").text
    assert "key099" in first
    assert "key100" not in first
    link = html.unescape(first.split("Pages of values")[1].split('href="')[1].split('"')[0])
    assert "key100" in pages.get(link).text
    assert len(observe.config(client).items) == 101


@pytest.mark.parametrize(
    "value",
    [
        "text",
        "250",
        250,
        "true",
        True,
        None,
        "",
        " a ",
        "a\r\nb",
        "a\nb",
        {"a": [1, "1"]},
        [],
        'say "x"',
        "False",
        "{'a': 1}",
    ],
)
def test_saving_a_value_as_it_was_shown_does_not_change_it(
    client: Client, pages: FlaskClient, value: Any
) -> None:
    """The text "250" does not become a number when it is shown and saved unchanged."""
    revision = put(client, "k", value)
    shown = field(pages.get("/config/value?key=k").text)
    assert save(pages, "k", shown.replace("\n", "\r\n"), revision).status_code == 303
    now = observe.config_value(client, "k")
    assert now.value == value
    assert type(now.value) is type(value)
    assert now.revision > revision
    assert read_value(editable_text(value).encode()) == value


def test_a_typing_error_does_not_turn_an_object_into_a_text(client: Client, pages: FlaskClient) -> None:
    revision = put(client, "mail", {"host": "mx"})
    refused = save(pages, "mail", '{"host": "mx2"', revision)
    assert refused.status_code == 422
    assert "not valid JSON" in refused.text
    assert field(refused.text) == '{"host": "mx2"'
    assert observe.config_value(client, "mail").value == {"host": "mx"}
    assert save(pages, "mail", '"{name}, hello"', revision).status_code == 303
    assert save(pages, "greeting", "{name}, hello", 0).status_code == 303


def test_a_value_names_the_programs_that_refuse_it(client: Client, pages: FlaskClient) -> None:
    put(client, "db/port", "x")
    put(client, "db/replica/port", "x")
    silent_reader(client, "s1", type="Database", fields=("port",), failure="it is no int")
    assert "it is no int" in pages.get("/config/value?key=db/port").text
    assert "it is no int" in pages.get("/").text
    assert "s1 pid 7" not in pages.get("/config/value?key=db/replica/port").text


@pytest.mark.parametrize("key", ["db", "/db/host"])
def test_a_value_that_no_program_reads_is_not_called_applied(
    client: Client, pages: FlaskClient, key: str
) -> None:
    put(client, key, {"host": "db2"})
    silent_reader(client, "s1", type="Database", fields=("host",))
    for path in (f"/config/value?key={key}", "/config/status?prefix=db"):
        text = pages.get(path).text
        assert ("applied" in text.lower(), "Did you mean db/host?" in text) == (False, True)


def test_a_reader_is_dismissed_only_as_it_was_shown(client: Client, pages: FlaskClient) -> None:
    silent_reader(client, "web3", pid=7)
    silent_reader(client, "web3", pid=8)
    first, _ = re.findall(r'href="([^"]+)">Dismiss…', pages.get("/config/status").text)
    page = pages.get(html.unescape(first)).text
    for report in client.prefix(Keys(client.namespace).prefix("config-readers")).kvs:
        client.put(report.key, report.value, report.lease)
    refused = send(pages, page, "/config/status/dismiss")
    assert (refused.status_code, "has reported again" in refused.text) == (412, True)
    assert send(pages, refused.text, "/config/status/dismiss").status_code == 303
    assert [reader.pid for _, reader in observe.config_status(client).readers] == [8]


@pytest.mark.parametrize("path", ["/config/status", "/config/value?key=db/host&before={revision}"])
def test_without_a_leader_the_pages_are_shown_and_their_forms_can_recover(
    client: Client, pages: FlaskClient, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    revision = put(client, "db/host", "db1")
    txn = client.txn

    def only_stale(compare: Any, success: Any, *more: Any, **how: Any) -> Any:
        if not all(op.request_range.serializable for op in success):
            raise Unavailable("no leader")
        return txn(compare, success, *more, **how)

    monkeypatch.setattr(client, "txn", only_stale)
    answer = pages.get(path.format(revision=revision))
    assert (answer.status_code, "The store has no leader" in answer.text) == (200, True)
    # The page's script enables a fieldset again by its id.
    assert all(" id=" in tag for tag in re.findall(r"<fieldset[^>]* disabled", answer.text))


def test_a_new_key_is_set_and_the_audit_names_who_signed_in(client: Client, pages: FlaskClient) -> None:
    assert "not set" in pages.get("/config/value?key=a/b").text
    answer = save(pages, "a/b", "500", 0, reason="mails were slow")
    assert answer.status_code == 303
    assert "a/b is set" in pages.get(answer.headers["Location"]).text
    assert observe.config_value(client, "a/b").value == 500
    (kv,) = client.prefix(Keys(client.namespace).prefix("audit")).kvs
    entry = decode(kv.value, Audit)
    assert (entry.action, entry.target, entry.by, entry.via) == ("config", "a/b", "ada (shared token)", "web")
    assert entry.reason == "mails were slow"


def test_the_second_of_two_operators_sees_the_new_value_and_keeps_their_text(
    client: Client, pages: FlaskClient
) -> None:
    seen = put(client, "batch", 250)
    now = put(client, "batch", 300)
    answer = save(pages, "batch", "500", seen)
    assert answer.status_code == 412
    assert "someone else has changed the value" in answer.text
    assert "<pre>300</pre>" in answer.text
    assert field(answer.text) == "500"
    assert observe.config_value(client, "batch").value == 300
    assert f'name="revision" value="{now}"' in answer.text  # so saving again replaces the value
    assert save(pages, "batch", "500", now).status_code == 303
    assert observe.config_value(client, "batch").value == 500


def test_a_value_that_was_set_or_removed_meanwhile_is_not_overwritten(
    client: Client, pages: FlaskClient
) -> None:
    seen = put(client, "batch", 250)
    assert save(pages, "batch", "500", 0).status_code == 412
    client.delete(client.key("config", "batch"))
    answer = save(pages, "batch", "500", seen)
    assert answer.status_code == 412
    assert "The value no longer exists" in answer.text
    assert field(answer.text) == "500"


def test_secrets_are_not_shown_and_survive_being_sent_back(client: Client, pages: FlaskClient) -> None:
    kept = {"host": "smtp", "password": "hunter2"}
    revision = put(client, "mail", kept)
    page = pages.get("/config/value?key=mail").text
    assert "hunter2" not in page
    shown = field(page)
    assert MASK in shown
    assert save(pages, "mail", shown.replace('"smtp"', '"mx"'), revision).status_code == 303
    assert observe.config_value(client, "mail").value == {"host": "mx", "password": "hunter2"}
    refused = save(pages, "another", shown, 0)
    assert refused.status_code == 422
    assert "stands for a secret" in refused.text


@pytest.mark.parametrize(
    "key", [" a ", "a ", "a  b", "\n", "two\nlines", "a/b?c#d%20e&f=g", "..", "../x", "a//b", "/", "ü" * 500]
)
def test_each_key_of_the_list_can_be_opened_and_set(client: Client, pages: FlaskClient, key: str) -> None:
    put(client, key, "old")
    (link,) = re.findall(r'<a class="mono" href="([^"]+)"', pages.get("/config/").text)
    page = pages.get(html.unescape(link)).text
    assert "<pre>old</pre>" in page
    (action,) = re.findall(r'<form method="post" action="(/config/value\?[^"]+)"', page)
    (revision,) = set(re.findall(r'name="revision" value="(\d+)"', page))
    form = {"revision": revision, "value": "new"}
    assert pages.post(html.unescape(action), data=form, headers=OURS).status_code == 303
    assert [(each.key, each.value) for each in observe.config(client).items] == [(key, "new")]


def test_a_key_that_is_too_long_for_an_address_has_no_link(client: Client, pages: FlaskClient) -> None:
    client.put(client.key("config", "x" * 5000), "1")
    assert "This key is too long for a page" in pages.get("/config/").text
    assert "may have 1000 bytes at most" in save(pages, "y" * 1001, "1", 0).text


def test_a_new_key_loses_the_blanks_around_it(pages: FlaskClient) -> None:
    assert "<h1>digest/sender</h1>" in pages.get("/config/value?new=+digest/sender+").text


def test_a_form_without_a_key_or_a_revision_is_refused(pages: FlaskClient) -> None:
    assert pages.get("/config/value").status_code == 400
    assert pages.post("/config/value", data={"key": "a", "value": "1"}, headers=OURS).status_code == 400
    assert save(pages, "", "1", 0).status_code == 400


def test_harmless_values_are_shown_and_secrets_are_not(client: Client, pages: FlaskClient) -> None:
    harmless = [
        "database/host",
        "api/timeout",
        "api/stripe/base_url",
        "monkey/count",
        "cache/bypass",
        "auth/backend",
        "mq/routing_key",
    ]
    secrets = [
        "apiKey",
        "db_password",
        "secrets/stripe",
        "aws/accesskey",
        "database/pw",
        "api/auth",
        "api/stripe",
        "MONKEY_KEY",
    ]
    for key in harmless:
        put(client, key, f"shown-{key}")
    for key in secrets:
        put(client, key, "hunter2")
    put(client, "database/url", "postgresql://shop:hunter2@db2/shop")
    for path in ("/config/", "/audit/"):
        text = pages.get(path).text
        assert [key for key in harmless if f"shown-{key}" not in text] == []
        assert f"shop:{MASK}@db2" in text
        assert "hunter2" not in text


def test_a_secret_within_a_shown_group_survives_an_edit(client: Client, pages: FlaskClient) -> None:
    revision = put(client, "api", {"database": [{"host": "db1", "pw": "hunter2"}]})
    shown = field(pages.get("/config/value?key=api").text)
    assert ("db1" in shown, "hunter2" in shown) == (True, False)
    assert save(pages, "api", shown.replace("db1", "db2"), revision).status_code == 303
    assert observe.config_value(client, "api").value == {"database": [{"host": "db2", "pw": "hunter2"}]}


@pytest.mark.parametrize("text", ["False", "{'a': 1,}"])
def test_a_value_in_pythons_spelling_is_refused(client: Client, pages: FlaskClient, text: str) -> None:
    refused = save(pages, "new", text, 0)
    assert (refused.status_code, field(refused.text)) == (422, text)
    assert "double quotes" in refused.text
    assert not observe.config(client).items


def send(pages: FlaskClient, page: str, path: str) -> Any:
    """Send the page's form for this path, as it was shown."""
    found = re.search(rf'action="({path}[^"]+)".*?name="revision" value="(\d+)"', page, re.DOTALL)
    assert found
    return pages.post(html.unescape(found[1]), data={"revision": found[2], "reason": "mine"}, headers=OURS)


def test_each_value_is_shown_with_its_type(client: Client, pages: FlaskClient) -> None:
    for key, value in {"a": "5", "b": 5, "c": False, "d_password": 1.5}.items():
        put(client, key, value)
    types = re.findall(r'data-label="Type"[^>]*>(\w+)', pages.get("/config/").text)
    assert types == ["string", "integer", "boolean", "number"]


def test_a_value_is_deleted_only_as_it_was_shown(client: Client, pages: FlaskClient) -> None:
    put(client, "batch", 250)
    page = pages.get("/config/value?key=batch").text
    put(client, "batch", 300)
    refused = send(pages, page, "/config/value/delete")
    assert (refused.status_code, "<pre>300</pre>" in refused.text) == (412, True)
    assert 'value="mine"' in refused.text
    assert send(pages, refused.text, "/config/value/delete").status_code == 303
    assert not observe.config(client).items
    assert send(pages, refused.text, "/config/value/delete").status_code == 412


def test_one_value_is_rolled_back_from_its_history(client: Client, pages: FlaskClient) -> None:
    put(client, "token", "hunter1")
    put(client, "token", "hunter2")
    put(client, "token/other", 1)
    latest, _ = re.findall(r'href="([^"]+)">Roll back…', pages.get("/config/value?key=token").text)
    page = pages.get(html.unescape(latest)).text
    assert "hunter" not in page
    put(client, "token", "hunter3")
    refused = send(pages, page, "/config/value/roll-back")
    assert (refused.status_code, observe.config_value(client, "token").value) == (412, "hunter3")
    assert send(pages, refused.text, "/config/value/roll-back").status_code == 303
    assert [entry.value for entry in observe.config(client).items] == ["hunter1", 1]


def test_the_pages_show_who_lacks_a_value(client: Client, pages: FlaskClient) -> None:
    silent_reader(client, "web3")
    put(client, "db/host", "db2")
    silent_reader(client, "web4")
    for path in ("/config/status", "/config/status?prefix=db", "/config/value?key=db/host"):
        states = re.findall(r"(web\d) pid 7.*?</svg>([\w ]+)", pages.get(path).text, re.DOTALL)
        assert states == [("web3", "not confirmed"), ("web4", "applied")]
    assert "No process is known" in pages.get("/config/status?prefix=mail").text


def test_each_value_is_on_one_page_and_a_page_reads_no_others(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = ["a", "a b", "a/b", "b", "ü"]
    for key in keys:
        put(client, key, 1)
    monkeypatch.setattr(client, "txn", txn := Mock(wraps=client.txn))
    page = observe.config(client, limit=2)
    listed = list(page.items)
    while page.next_cursor:
        page = observe.config(client, limit=2, cursor=page.next_cursor)
        listed += page.items
    assert sorted(entry.key for entry in listed) == keys
    assert [call.args[1][0].request_range.limit for call in txn.call_args_list] == [3, 3, 3]


def test_a_deleted_value_is_not_listed_as_set(client: Client, pages: FlaskClient) -> None:
    client.put(client.key("config", "batch"), "500")
    delete_config(client, "batch", actor=ANN)
    assert "ann changed batch" in pages.get("/").text
    assert ">set<" not in pages.get("/audit/").text


def test_a_values_page_reads_the_value_with_its_history(
    client: Client, pages: FlaskClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second request is for its readers."""
    put(client, "batch", 250)
    pages.get("/config/value?key=batch")
    monkeypatch.setattr(client, "txn", txn := Mock(wraps=client.txn))
    assert "Roll back…" in pages.get("/config/value?key=batch").text
    assert txn.call_count == 2


def group_form(page: str, **edits: str) -> dict[str, str]:
    """Return the form of the group `db` as a browser sends it, with these fields edited."""
    hidden = re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)"', page)
    texts = re.findall(r'<textarea name="([^"]+)"[^>]*>\n(.*?)</textarea>', page, re.DOTALL)
    form = {name: html.unescape(text) for name, text in (*hidden, *texts)}
    return form | {f"value-{opaque(f'db/{name}')}": text for name, text in edits.items()}


def test_a_groups_values_are_changed_and_undone_together(client: Client, pages: FlaskClient) -> None:
    first = {"db/host": "db1", "db/password": "hunter2", "db/user": "shop"}
    for key, value in first.items():
        put(client, key, value)
    silent_reader(client, "web1", type="Database", fields=("host", "port", "password", "user", "timeout"))
    path = "/config/group?prefix=db"
    assert path in pages.get("/config/value?key=db/host").text
    page = pages.get(path).text
    assert ("hunter2" in page, "db/timeout" in page) == (False, True)
    assert pages.post(path, data=group_form(page, host="db2", port="True"), headers=OURS).status_code == 422
    assert pages.post(path, data=group_form(page, host=""), headers=OURS).status_code == 422

    put(client, "db/user", "theirs")
    stale = pages.post(path, data=group_form(page, host="db2", port="6432"), headers=OURS)
    assert (stale.status_code, observe.config_value(client, "db/host").value) == (412, "db1")
    assert pages.post(path, data=group_form(stale.text), headers=OURS).status_code == 303
    now = {entry.key: entry.value for entry in observe.config(client).items}
    assert now == first | {"db/host": "db2", "db/port": 6432, "db/user": "theirs"}
    assert "2 values" in pages.get("/audit/").text

    revision = observe.config_value(client, "db/host").revision
    assert "also affected db/port" in pages.get(f"/config/value?key=db/host&before={revision}").text
    undo = {"revision": str(revision), "whole": "yes"}
    pages.post(f"/config/value/roll-back?key=db/host&before={revision}", data=undo, headers=OURS)
    assert {entry.key: entry.value for entry in observe.config(client).items} == first | {"db/user": "theirs"}
