"""The errors by which a pool process drops a delivery. Each names the event that ends it for monitors.

Celery sends `task-started` for each delivery, but no event after `Ignore`. All copies of a message have one
task id, and so one state in a monitor such as Flower.
"""

from typing import Any, ClassVar

from celery.exceptions import Ignore


class Dropped(Ignore):  # type: ignore[misc]
    """Another delivery has this task id, or will. Its state stays, as this event ranks below STARTED."""

    event: ClassVar[dict[str, Any]] = {"type": "task-rejected", "requeue": False}


class Revoked(Dropped):
    """No delivery will give this task id a result. A monitor that saw SUCCESS or FAILURE keeps that."""

    event: ClassVar[dict[str, Any]] = {
        "type": "task-revoked",
        "terminated": False,
        "signum": None,
        "expired": False,
    }
