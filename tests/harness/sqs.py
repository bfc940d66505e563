"""Run moto on loopback as a stand-in for Amazon SQS."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from tests.harness.ports import free_ports


@dataclass(frozen=True)
class Sqs:
    url: str  # for Celery
    client: Any  # of boto3

    def queues(self) -> list[str]:
        return list(self.client.list_queues().get("QueueUrls", ()))


@contextmanager
def running() -> Iterator[Sqs]:
    """Start the server. Meanwhile boto knows no other address or login, also in processes that we start."""
    (port,) = free_ports(1)
    only_here = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "dummy",
        "AWS_SECRET_ACCESS_KEY": "dummy",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_MAX_ATTEMPTS": "1",
    }
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        for name, value in only_here.items():
            patch.setenv(name, value)
        import boto3  # only now, because the import takes seconds
        from moto.server import ThreadedMotoServer

        server = ThreadedMotoServer("127.0.0.1", port, verbose=False)
        server.start()
        try:
            yield Sqs(f"sqs://dummy:dummy@127.0.0.1:{port}", boto3.client("sqs"))
        finally:
            server.stop()
