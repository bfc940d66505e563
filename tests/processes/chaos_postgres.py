"""The load and the judge of `chaos`, on a store in PostgreSQL.

A standby that lagged loses writes, so no history with it is linearizable. The ledger has that fault.
These few clients share their flushes as soon as one has waited, because a crash must also hit such writes.
"""

import json
import random
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from jobguard import Client as StoreClient
from jobguard.etcd.http import AnswerLost, NotConnected
from jobguard.postgres import crowd
from jobguard.postgres.channel import Channel
from tests.harness import postgres, postgres_faults
from tests.harness.api_requests import RANGE, range_
from tests.harness.gateway import Answer, Gateway
from tests.harness.linearizable import Read
from tests.harness.postgres import Postgres
from tests.harness.progress_lines import Minutes
from tests.harness.released_channels import Dial, of_release, of_this_build
from tests.harness.stores import eventually
from tests.processes import chaos
from tests.processes.chaos import CALM_S, CLIENTS, WATCHERS, Report
from tests.processes.load import KEYS, Client, Connect, Record, Watcher, span


class DatabaseGateway(Gateway):
    """Sends each request once, as the product does. A request that it calls unsent must have no effect."""

    def __init__(self, url: str, timeout_s: float, dial: Dial = of_this_build) -> None:
        self.url, self._timeout_s, self._dial = url, timeout_s, dial
        self._channel: Channel | None = None

    def _open(self) -> Channel:
        self._channel = self._channel or self._dial(self.url, time.monotonic() + self._timeout_s)
        return self._channel

    def send(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> Answer:
        try:
            request = b"%s %s" % (path.encode(), body)
            answer = self._open().exchange(request, time.monotonic() + self._timeout_s)
        except NotConnected as error:
            raise ConnectionRefusedError(error) from error
        except AnswerLost as error:
            raise OSError(error) from error
        return Answer(answer.status, {}, answer.body)

    def stream(self, path: str, *messages: object, **_: object) -> Any:
        try:
            self._open().open_stream(f"{path} {json.dumps(messages[0])}".encode(), 0.0)
        except NotConnected as error:
            raise ConnectionRefusedError(error) from error
        return self

    def next(self, timeout_s: float) -> Any:
        try:
            return json.loads(self._open().chunk(time.monotonic() + timeout_s) or b"")
        except AnswerLost as error:
            raise OSError(error) from error

    def close(self) -> None:
        if self._channel:
            self._channel.close()


def run(seconds: float, seed: int, *, pooled: bool, release: str | None = None) -> Report:
    """Cause faults for `seconds`, and until each kind has happened. Then judge what the clients got.

    With a `release`, every third client and watcher is a process of that build.
    """

    def gateway(number: int) -> Connect:
        dial = stack.enter_context(of_release(release)) if release and number % 3 == 1 else of_this_build
        return partial(DatabaseGateway, dial=dial)

    report, record = Report(seed, seconds), Record()
    with ExitStack() as stack:
        stack.enter_context(patch.object(crowd, "SHARE_FROM", 1))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="jobguard-chaos-")))
        server = stack.enter_context(postgres.server(folder, pooled=pooled))
        store = stack.enter_context(StoreClient(server.url, timeout=CALM_S))
        lease, cluster = store.grant(10 * 86400).id, store.cluster_id()
        # With a URL of its own, each has its own connections and its own memory of revisions.
        urls = [[f"{server.url}?application_name={number}"] for number in range(CLIENTS + WATCHERS)]
        clients = [Client(n, urls.pop(), record, seed, gateway(n)) for n in range(CLIENTS)]
        watchers = [Watcher(n, urls.pop(), record, 2, gateway(n)) for n in range(WATCHERS)]
        for thread in (*clients, *watchers):
            thread.start()
            stack.callback(thread.join, CALM_S)
            stack.callback(thread.stop)
        _cause_faults(server, clients, report)
        for client in clients:
            client.stop()
            client.join(CALM_S)
        report.revision = _final_reads(server, record)
        if store.range("k").cluster_id != cluster or not store.keepalive(lease):
            record.surprises.append("a fault that lost no write has ended the cluster or its lease")
        # A restart raises the revision without an event, so the watchers get one to catch up with.
        last = store.put(KEYS[0], "the end").revision
        eventually(lambda: all(each.next > last for each in watchers), CALM_S, "the watchers' last event")
    chaos.judge_answers(record, watchers, report)
    return report


def _cause_faults(server: Postgres, clients: list[Client], report: Report) -> None:
    def wait_for_answers() -> None:
        goals = [(client, client.answered + 10) for client in clients]
        eventually(lambda: all(c.answered >= goal for c, goal in goals), CALM_S, "an answer for every client")

    dice, minutes, faults = random.Random(report.seed), Minutes(), postgres_faults.lossless(server)
    deadline = time.monotonic() + report.seconds
    wait_for_answers()
    while time.monotonic() < deadline or not report.faults:
        for fault in dice.sample(faults, len(faults)):
            minutes.tell(lambda: f"{report.faults.total()} faults")
            report.faults[postgres_faults.name_of(fault)] += 1
            end = fault(server)
            # A hang outlasts some requests' deadlines.
            time.sleep(dice.uniform(0.2, 5.0 if fault is postgres_faults.hang else 1.5))
            end()
            wait_for_answers()


def _final_reads(server: Postgres, record: Record) -> int:
    """Read each key as the record's last operation, and return the newest revision."""
    with DatabaseGateway(server.url, CALM_S) as gateway:
        for key in KEYS:
            begin, answer = time.monotonic(), gateway.ok(RANGE, range_(*span(key)))
            record.note(key, Read(record.found(key, answer.get("kvs", ()))), begin, time.monotonic(), 0)
    return int(answer["header"]["revision"])
