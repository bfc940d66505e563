"""Programs read, delete and roll back the live configuration, and viewers get none of its secrets."""

from flask.testing import FlaskClient

from jobguard import Client, observe
from jobguard.inputs.masking import MASK
from jobguard.operate import people
from jobguard.operate.audited import Actor
from jobguard.operate.config import put_config
from tests.harness.config_readers import silent_reader

ANN = Actor(by="ann", via="test")


def test_only_a_viewer_gets_masked_values(client: Client, api: FlaskClient) -> None:
    put_config(client, "db/host", "db2", actor=ANN)
    put_config(client, "db/password", "hunter2", actor=ANN)
    viewer = {"Authorization": f"Bearer {people.add(client, 'prometheus', 'viewer', actor=ANN)}"}
    listed = api.get("/api/v1/config", headers=viewer).json["items"]
    assert [(entry["value"], entry["masked"]) for entry in listed] == [("db2", False), (MASK, True)]
    assert api.get("/api/v1/config/db/password", headers=viewer).json == listed[1]
    clear = api.get("/api/v1/config/db/password").json
    assert (clear["value"], clear["masked"]) == (observe.config_value(client, "db/password").value, False)


def test_a_value_is_deleted_as_it_was_seen_and_rolled_back_from_its_history(
    client: Client, api: FlaskClient
) -> None:
    path = "/api/v1/config/db/password"
    put_config(client, "db/password", "hunter1", actor=ANN)
    first = {"If-Match": api.get(path).headers["ETag"]}
    put_config(client, "db/password", "hunter2", actor=ANN)
    assert api.delete(path).status_code == 428
    assert api.delete(path, headers=first).status_code == 412
    assert api.delete(path, headers={"If-Match": api.get(path).headers["ETag"]}).json["deleted"]
    assert api.get(path).status_code == 404

    undone = api.post("/api/v1/config-rollbacks", json={"key": "db"}).json
    assert undone == {"changes": [{"key": "db/password", "before": "", "after": MASK}], "note": ""}
    assert "already a rollback" in api.post("/api/v1/config-rollbacks", json={"key": "db"}).json["note"]
    assert api.get(path).json["value"] == "hunter2"
    history = api.get("/api/v1/config-history?prefix=db")
    assert "hunter" not in history.text
    api.post(
        "/api/v1/config-rollbacks", json={"key": "db", "revision": history.json["items"][-1]["revision"]}
    )
    assert api.get(path).json["value"] == "hunter1"


def test_the_status_lists_readers_by_host(client: Client, api: FlaskClient) -> None:
    silent_reader(client, "web3")
    assert api.get("/api/v1/config-status?prefix=db").json["is_applied"] is True
    put_config(client, "db/host", "db2", actor=ANN)
    status = api.get("/api/v1/config-status?prefix=db").json
    (host,) = status["hosts"]
    assert (status["is_applied"], host["host"], host["readers"][0]["state"]) == (
        False,
        "web3",
        "not-confirmed",
    )
    assert api.get("/api/v1/config-status?prefix=mail").json["hosts"] == []


def test_one_reader_or_a_host_is_dismissed(client: Client, api: FlaskClient) -> None:
    for pid in (7, 8, 9):
        silent_reader(client, "web3", pid=pid)
    first = api.get("/api/v1/config-status").json["hosts"][0]["readers"][0]["id"]
    path = "/api/v1/config-dismissals"
    assert api.post(path, json={"reader": first}).json == {
        "dismissed": [{"host": "web3", "pid": 7, "prefix": "db"}]
    }
    assert api.post(path, json={"reader": first}).status_code == 404
    assert api.post(path, json={}).status_code == 400
    assert len(api.post(path, json={"host": "web3"}).json["dismissed"]) == 2


def test_several_values_are_changed_and_undone_together(client: Client, api: FlaskClient) -> None:
    seen = put_config(client, "db/host", "db1", actor=ANN).revision
    put_config(client, "db/old", 1, actor=ANN)
    silent_reader(client, "web1", type="Database", fields=("host", "password"))
    path = "/api/v1/config-changes"
    wanted = {"values": {"db/host": "db2", "db/password": "hunter2"}, "delete": ["db/old"]}
    assert api.post(path, json=wanted | {"revisions": {"db/host": seen - 1}}).status_code == 412
    assert api.post(path, json={"values": {"db": {"host": "db2"}}}).status_code == 400
    done = api.post(path, json=wanted | {"revisions": {"db/host": seen}})
    assert ("hunter2" in done.text, len(done.json["changes"])) == (False, 3)
    assert {entry.revision for entry in observe.config(client).items} == {done.json["revision"]}
    assert api.post(path, json=wanted).json == {"changes": [], "revision": None, "warnings": []}
    api.post("/api/v1/config-rollbacks", json={"change": done.json["revision"]})
    assert [entry.value for entry in observe.config(client).items] == ["db1", 1]
    typo = api.put("/api/v1/config/db/hots", json={"value": "db2"}, headers={"If-None-Match": "*"})
    assert "Did you mean db/host?" in typo.json["warnings"][0]
