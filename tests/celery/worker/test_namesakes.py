"""Two workers on one host have the same node name, unless someone has thought of `-n`."""

from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from celery import Celery
from msgspec.structs import replace

from jobguard import Client, observe
from jobguard.celery.ask_workers import ask
from jobguard.celery.worker.worker_entry import WorkerEntry, advertisement
from jobguard.observe.facts.workers import route
from jobguard.observe.reader import Reader
from jobguard.runs.keys import Keys
from jobguard.runs.records.worker import Worker, by_name, task_digests
from tests.harness.workers import Bench

NAME = "celery@app1"


def listed(client: Client, *queues: str) -> tuple[WorkerEntry, int]:
    shared: Any = SimpleNamespace(client=client, keys=Keys(client.namespace), reports=list)
    unclaimed: Any = SimpleNamespace(tasks=())
    worker = replace(advertisement(NAME, "prefork", 1), queues=queues, tasks=task_digests(["t"]))
    entry, lease = WorkerEntry(shared, worker, unclaimed), client.grant(600).id
    entry.write(lease)
    return entry, lease


def queues(client: Client) -> list[str]:
    return sorted(" ".join(each.queues or ()) for each in observe.workers(client).items)


@pytest.mark.parametrize("leaving", [0, 1])
def test_each_is_listed_until_it_has_gone(bench: Bench, leaving: int) -> None:
    with Client([bench.store.url], namespace=bench.namespace, timeout=30) as client:
        both = [listed(client, "a"), listed(client, "b")]
        assert queues(client) == ["a", "b"]
        assert route("t", "a", Reader(client).records("workers", Worker)).knowing == [NAME]
        (entry, lease), (other, _) = both[leaving], both[1 - leaving]
        entry.takes_no_more()
        entry.write(lease)
        assert queues(client) == ["a", "b"]
        assert [each.queues for each in observe.workers(client).items if each.shutting_down] == [
            ["ab"[leaving]]
        ]
        client.revoke(lease)
        other.write(client.grant(600).id)
        assert queues(client) == ["ba"[leaving]]


def test_the_last_to_connect_stands_for_its_name() -> None:
    first = advertisement(NAME, "prefork", 1)
    last = replace(first, since=first.since + timedelta(seconds=1), pool="gevent")
    assert by_name([first, last]) == by_name([last, first]) == {NAME: last}


def test_their_answers_count_together(redis_url: str) -> None:
    answers = [{NAME: [{"name": "a"}]}, {NAME: [{"name": "b"}]}]
    with Celery(broker=redis_url) as app, mock.patch.object(app.control, "broadcast", return_value=answers):
        assert ask(app, "active_queues") == {NAME: [{"name": "a"}, {"name": "b"}]}
