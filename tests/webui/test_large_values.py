"""Pages mask only as much of a large value as they show. The API has all of it."""

from flask.testing import FlaskClient

from jobguard import Client, observe
from jobguard.operate.audited import Actor
from jobguard.operate.config import put_config


def test_the_audit_page_shows_the_masked_start_of_both_values(client: Client, pages: FlaskClient) -> None:
    for key in ("hosts", "secret"):
        for age in ("old", "new"):
            value = [f"{age}-{key}", {"token": "hunter2"}, *["host"] * 300, "the-end"]
            put_config(client, key, value, actor=Actor(by="ann", via="test", reason=""))
    page = pages.get("/audit/").text
    words = ("old-hosts", "new-hosts", "new-secret", "hunter2", "the-end")
    assert [word for word in words if word in page] == ["old-hosts", "new-hosts"]
    assert "the-end" in observe.audit(client, about="hosts").items[0].what


def test_a_first_value_gets_the_whole_row_of_the_audit_page(client: Client, pages: FlaskClient) -> None:
    put_config(client, "hosts", "host " * 30 + "the-end", actor=Actor(by="ann", via="test", reason=""))
    assert "the-end" in pages.get("/audit/").text
