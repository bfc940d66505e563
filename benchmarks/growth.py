"""How the CPU time of masking and of three pages grows with ten times the input.

    make bench ARGS=growth        # about a minute

It fails if a time grows more than twelvefold. The store has its own process, whose time does not count.
"""

import gc
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.viewers import PER_TXN, done, name
from jobguard import Client
from jobguard.etcd.txn import put_op
from jobguard.inputs.masking import masked
from jobguard.operate.audited import Actor
from jobguard.operate.config import put_config
from jobguard.runs.keys import Keys
from jobguard.runs.records.config_readers import refusal_text
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.run import Verdict
from jobguard.runs.summary.job_summary import JobSummary, add
from jobguard_webui import create_app
from tests.harness.config_readers import silent_reader
from tests.harness.stores import running

GROWTH_MAX = 12
ROUNDS = 9
SCALES = (1, 10)
TEXTS = {
    "prose": "The order could not be found. ",
    "URLs with passwords": '"https://example.org/export?user=shop&password=dummy",',
    "bare names": "password=",
    "database URLs": "postgresql://db?a=b&",
    "quotes": "token='a\\",
}

Work = Callable[[], object]


def main() -> int:
    print("| input | ms | ms with ten times as much | factor |\n|---|---|---|---|")
    factors = []
    with tempfile.TemporaryDirectory() as folder, running("jobguard", Path(folder)) as cluster:
        for title, (small, large) in cases(cluster.endpoints):
            # The two sizes take turns, so that other work on the machine slows both alike.
            rounds = [(cpu_ms(small), cpu_ms(large)) for _ in range(ROUNDS)]
            small_ms, large_ms = map(median, zip(*rounds, strict=True))
            factors.append(large_ms / small_ms)
            print(f"| {title} | {small_ms:.0f} | {large_ms:.0f} | {factors[-1]:.1f} |", flush=True)
    return int(max(factors) > GROWTH_MAX)


def cpu_ms(work: Work) -> float:
    gc.collect()
    began = time.process_time()
    work()
    return 1000 * (time.process_time() - began)


def cases(endpoints: Sequence[str]) -> Iterator[tuple[str, list[Work]]]:
    for title, unit in TEXTS.items():
        text = unit * (100_000 // len(unit))
        yield (
            f"masking 100 kB of {title}",
            [partial(masked, f"password=a {text * scale}") for scale in SCALES],
        )
    for title, path, fill in (
        ("Audit, with values of 4 kB", "/audit/", edit_a_list),
        ("What went wrong, with 300 failing jobs", "/runs/went-wrong", fail_jobs),
        ("App config, with 1,000 keys and 20 refusals", "/config/", refuse_keys),
    ):
        yield title, [page(endpoints, path, fill, scale) for scale in SCALES]


def page(endpoints: Sequence[str], path: str, fill: Callable[[Client, int], None], scale: int) -> Work:
    """Fill a namespace, and return a function that fetches one of its pages."""
    namespace = f"{fill.__name__}-{scale}"
    with Client(endpoints, namespace=namespace, timeout=60) as client:
        fill(client, scale)
    os.environ.update(
        JOBGUARD_ENDPOINTS=",".join(endpoints), JOBGUARD_NAMESPACE=namespace, JOBGUARD_TIMEOUT="60"
    )
    browser = create_app(user=lambda _: ("benchmark", "operator")).test_client()

    def fetch() -> None:
        answer = browser.get(path, follow_redirects=True)
        assert answer.status_code == 200, answer.status

    fetch()
    return fetch


def edit_a_list(client: Client, scale: int) -> None:
    for turn in range(50):
        addresses = [f"10.{turn}.{number // 250}.{number % 250}" for number in range(300 * scale)]
        put_config(client, "blocked", addresses, actor=Actor(by="benchmark", via="", reason=""))


def fail_jobs(client: Client, scale: int) -> None:
    keys = Keys(client.namespace)
    due = datetime.now(UTC) - timedelta(hours=1)
    runs = [done(name(number), due, Verdict.FAILED) for number in range(300 * scale)]
    write(client, [(keys.done(run.occurrence), encode(run)) for run in runs])
    write(client, [(keys.summary(run.job), encode(add(JobSummary(), run))) for run in runs])


def refuse_keys(client: Client, scale: int) -> None:
    keys = Keys(client.namespace)
    write(client, [(keys.key("config", "shop", str(number)), b"1") for number in range(1000 * scale)])
    for pid in range(20 * scale):
        silent_reader(client, "web", "shop", pid, type="Shop", failure=refusal_text("Shop", "no int"))


def write(client: Client, values: Sequence[tuple[bytes, bytes]]) -> None:
    for start in range(0, len(values), PER_TXN):
        client.txn(success=[put_op(key, value) for key, value in values[start : start + PER_TXN]])


if __name__ == "__main__":
    sys.exit(main())
