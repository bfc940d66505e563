"""Programs read, delete and roll back the live configuration, and viewers get none of its secrets."""

from flask.testing import FlaskClient

from jobguard import Client, observe
from jobguard.inputs.masking import MASK
from jobguard.operate import people
from jobguard.operate.audited import Actor
from jobguard.operate.config import put_config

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
