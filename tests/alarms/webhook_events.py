"""Read the event that a webhook's receiver got."""

import base64
import hmac
import json

from tests.alarms.desk import SECRET
from tests.harness.receiver import Request


def told(request: Request) -> tuple[str, str]:
    """Read an event as a receiver does, which first checks who sent it."""
    headers = request.headers
    to_sign = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + request.body
    digest = hmac.digest(base64.b64decode(SECRET.removeprefix("whsec_")), to_sign, "sha256")
    assert headers["webhook-signature"] == f"v1,{base64.b64encode(digest).decode()}"
    message = json.loads(request.body)
    assert message["id"] == headers["webhook-id"]
    return message["data"]["job"], message["type"]
