"""The first page of the web UI while many people look at it: how long it takes, and what it costs others.

    make bench ARGS=viewers                          # about a minute and a half
    make bench ARGS="viewers --viewers 100"

A store has 5,000 jobs with 100,000 ended runs, and more runs end all the time. Each viewer has the page open,
so it fetches the page every two seconds, as the page's own script does. Beside them, one client asks for a
small page, and another one puts a key. All of it shares this machine.
"""

import argparse
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from statistics import median, quantiles
from urllib.parse import urlencode, urlsplit

from jobguard import Client, schedules
from jobguard.etcd.txn import put_op
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import Record, decode, encode
from jobguard.runs.records.run import Done, Verdict
from jobguard.runs.records.schedule import Cursor, StoredSchedule
from jobguard.runs.summary.job_summary import JobSummary, Summarised, add
from tests.harness.ports import free_ports
from tests.harness.stores import eventually, running

PAGE_MS_MAX = 150.0
OTHERS_MS_MAX = 50.0
EVERY_S = 2.0
TOKEN = "a token for the benchmark"
PER_TXN = 100


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--viewers", type=int, default=25)
    parser.add_argument("--jobs", type=int, default=5_000)
    parser.add_argument("--runs", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=30)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # or the processes would outlive us
    with (
        tempfile.TemporaryDirectory(prefix="jobguard-viewers-") as folder,
        running("jobguard", Path(folder)) as cluster,
        Client(cluster.endpoints, timeout=30) as client,
    ):
        fill(client, options.jobs, options.runs)
        with served(cluster.endpoints) as url:
            times = watch(client, url, options.viewers, options.jobs, options.seconds)
    page, small, put = times
    p95 = quantiles(page, n=20)[-1]
    print(f"{options.viewers} viewers, {options.jobs:,} jobs, {options.runs:,} runs; in ms\n")
    print("| | median | p95 | most |\n|---|---|---|---|")
    for name, taken in (("the first page", page), ("a small page beside it", small), ("a put", put)):
        print(f"| {name} | {median(taken):.0f} | {quantiles(taken, n=20)[-1]:.0f} | {max(taken):.0f} |")
    return int(p95 > PAGE_MS_MAX or median(small) > OTHERS_MS_MAX)


def fill(client: Client, jobs: int, runs: int) -> None:
    """Write jobs with their history, as a leading beat and its workers would leave them."""
    keys, now = Keys(client.namespace), datetime.now(UTC)
    hourly = schedules.Definition(task="t", cron="0 * * * *")
    schedules.add(client, name(0), hourly, actor=Actor(by="benchmark", via="", reason=""))
    stored = client.get(keys.schedule(name(0)))
    assert stored
    schedule = decode(stored.value, StoredSchedule)
    records: list[tuple[bytes, Record]] = []
    for number in range(jobs):
        job, summary = name(number), JobSummary()
        for age in range(runs // jobs, 0, -1):
            ended = done(
                job, now - timedelta(hours=age), Verdict.FAILED if number % 100 == age else Verdict.RAN
            )
            summary = add(summary, ended)
            records.append((keys.done(ended.occurrence), ended))
        records.append((keys.schedule(job), schedule_of(schedule, job)))
        records.append((keys.cursor(job), Cursor(nominal=now, nonce="n")))
        records.append((keys.summary(job), summary))
    for first in range(0, len(records), PER_TXN):
        part = records[first : first + PER_TXN]
        revision = int(client.txn(success=[put_op(key, encode(record)) for key, record in part]).revision)
    lease = client.grant(3600).id
    for host in ("beat-1", "beat-2"):
        client.put(keys.key("elections", "beat", f"{lease:x}", host), f'{{"host":"{host}","pid":1}}', lease)
    client.put(keys.summarised(), encode(Summarised(revision=revision)))


def schedule_of(schedule: StoredSchedule, job: str) -> StoredSchedule:
    fields = {name: getattr(schedule, name) for name in StoredSchedule.__struct_fields__}
    return StoredSchedule(**{**fields, "job": job})


def name(number: int) -> str:
    return f"shop{number % 7}.tasks.job-{number:05}"


def done(job: str, nominal: datetime, verdict: Verdict) -> Done:
    return Done(
        job=job,
        nominal=nominal,
        verdict=verdict,
        nonce="n",
        started=nominal,
        finished=nominal + timedelta(seconds=random.uniform(1, 60)),
        task="shop.tasks.run",
        host="worker-1",
        pid=4242,
        n=1,
        error="ConnectionError: no route to host" if verdict is Verdict.FAILED else "",
    )


@contextmanager
def served(endpoints: list[str], **variables: str) -> Iterator[str]:
    """Serve the web UI as docs/web-ui.md says, with further environment `variables`."""
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "gunicorn", "--threads", "8", "--bind", f"127.0.0.1:{port}"]
    settings = {"JOBGUARD_ENDPOINTS": ",".join(endpoints), "JOBGUARD_WEB_TOKEN": TOKEN, **variables}
    # gunicorn imports from its current folder first, which would be this checkout.
    command += ["--chdir", sys.prefix, "--log-level", "warning"]
    process = subprocess.Popen([*command, "jobguard_webui:create_app()"], env={**os.environ, **settings})
    try:
        eventually(lambda: answers(port), what="the web UI")
        yield f"http://127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait(30)


def answers(port: int) -> bool:
    try:
        connection = HTTPConnection("127.0.0.1", port, timeout=5)
        connection.request("GET", "/livez")
        return connection.getresponse().status == 200
    except OSError:
        return False


class Tab:
    """An open page, which asks for what has changed."""

    def __init__(self, url: str, path: str) -> None:
        self._address, self._path = urlsplit(url), path
        form = urlencode({"token": TOKEN, "name": "viewer"})
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Sec-Fetch-Site": "same-origin"}
        cookie = self._ask("POST", "/sign-in", form, headers)["Set-Cookie"]
        self._headers = {"Cookie": cookie.partition(";")[0], "Accept-Encoding": "gzip"}
        if path.startswith("/api/"):
            self._headers["Authorization"] = f"Bearer {TOKEN}"

    def refresh(self) -> None:
        headers = self._ask("GET", self._path, "", self._headers)
        if "ETag" in headers:
            self._headers["If-None-Match"] = headers["ETag"]

    def _ask(self, method: str, path: str, body: str, headers: dict[str, str]) -> dict[str, str]:
        connection = HTTPConnection(self._address.netloc, timeout=300)
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        answer.read()
        connection.close()
        if answer.status == 302:
            return self._ask(method, answer.headers["Location"], body, headers)
        assert answer.status in (200, 303, 304), answer.status
        return dict(answer.getheaders())


def watch(client: Client, url: str, viewers: int, jobs: int, seconds: float) -> list[list[float]]:
    """Return how many milliseconds each page, each small page and each put took."""
    over = threading.Event()
    page: list[float] = []
    small: list[float] = []
    put: list[float] = []
    keys = Keys(client.namespace)

    def repeat(step: Callable[[], object], times: list[float], every: float, first: float) -> None:
        over.wait(first)
        while not over.is_set():
            began = time.monotonic()
            step()
            took = time.monotonic() - began
            times.append(1000 * took)
            over.wait(max(every - took, 0))

    def end_a_run() -> None:
        ended = done(name(random.randrange(jobs)), datetime.now(UTC), Verdict.RAN)
        cursor = Cursor(nominal=ended.nominal, nonce="n")
        client.txn(
            success=[
                put_op(keys.done(ended.occurrence), encode(ended)),
                put_op(keys.cursor(ended.job), encode(cursor)),
            ]
        )

    steps = [(Tab(url, "/").refresh, page, EVERY_S, EVERY_S * each / viewers) for each in range(viewers)]
    steps += [(Tab(url, "/config/").refresh, small, 0.2, 0.1), (end_a_run, put, 0.2, 0.0)]
    began = time.monotonic()
    steps[0][0]()
    print(f"The first viewer after a start waited {time.monotonic() - began:.1f} s.")
    threads = [threading.Thread(target=repeat, args=each) for each in steps]
    for thread in threads:
        thread.start()
    over.wait(seconds)
    over.set()
    for thread in threads:
        thread.join()
    return [page, small, put]


if __name__ == "__main__":
    sys.exit(main())
