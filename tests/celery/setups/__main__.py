"""Play the ordinary day in each set-up of the table, several at a time."""

import logging
import shutil
import signal
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import click

from jobguard import Client, JobguardError, observe
from tests.celery.setups.day import Day
from tests.celery.setups.table import SETUPS, Setup, packages_of
from tests.harness import postgres, rabbitmq, redis_broker, sqs
from tests.harness.beats import beats
from tests.harness.failures import note_failures
from tests.harness.stores import Node, make
from tests.harness.workers import Bench

_LOG_LINES = 15


def play(brokers: dict[str, str], setup: Setup, folder: Path, store: Node) -> bool:
    """Play one day, print how it went, and return whether both laws held."""
    took, name = [], "day-" + "-".join(setup).replace(".", "")
    bench = Bench(folder, store, brokers[setup.broker], namespace=name, backend=brokers["redis"])
    with ExitStack() as stack:
        stack.callback(store.kill)
        stack.callback(bench.close)
        client = stack.enter_context(Client(store.url, namespace=name, timeout=60))
        store.start()
        try:
            store.wait_until_ready()
            for step in Day(setup, stack.enter_context(beats(bench)), client).steps():
                began = time.monotonic()
                step()
                took.append(f"{step.__name__} {time.monotonic() - began:.0f} s")
        except Exception:  # noqa: BLE001 - it is printed, and the other days continue
            print(f"FAILED {setup}\n{traceback.format_exc()}{evidence(client, folder)}", flush=True)
            return False
    print(f"passed {setup}: {', '.join(took)}", flush=True)
    return True


def stopped_store(stack: ExitStack, setup: Setup, folder: Path) -> Node:
    if setup.store == "jobguard":
        return make("jobguard", folder / "store").nodes[0]
    server = stack.enter_context(postgres.server(folder / "store"))
    server.kill(signal.SIGINT)
    return server


def evidence(client: Client, folder: Path) -> str:
    lines = []
    with suppress(JobguardError):
        lines += [f"status: {each.headline}: {each.text}" for each in observe.status(client).attention]
    for log in sorted(folder.glob("*.log")):
        lines += [f"--- {log}", *log.read_text(errors="replace").splitlines()[-_LOG_LINES:]]
    return "\n".join(lines)


@click.command()
@click.option("--at-once", default=5, show_default=True, help="How many days are played side by side.")
@click.argument("values", nargs=-1)
def main(at_once: int, values: tuple[str, ...]) -> None:
    """Play the set-ups that have all these VALUES, such as 5.3 and gevent; by default all."""
    chosen = [each for each in SETUPS if set(values) <= set(each)]
    if not chosen:
        raise click.UsageError(f"no set-up in table.py has {' and '.join(values)}")
    for celery in {each.celery for each in chosen}:
        packages_of(celery)
    root, needed = Path(tempfile.mkdtemp(prefix="jobguard-setups-")), {each.broker for each in chosen}
    chosen.sort(key=lambda each: each.broker != "sqs")  # the longest days first
    folders = [root / str(each).replace(" ", "-") for each in chosen]
    with ExitStack() as stack:
        stores = [stopped_store(stack, *each) for each in zip(chosen, folders, strict=True)]
        brokers = {"redis": stack.enter_context(redis_broker.running(root)).url}
        if "rabbitmq" in needed:
            brokers["rabbitmq"] = stack.enter_context(rabbitmq.running(root / "rabbitmq")).url
        if "sqs" in needed:
            logging.getLogger("werkzeug").setLevel(logging.ERROR)  # or it logs each request
            brokers["sqs"] = stack.enter_context(sqs.running()).url
        with ThreadPoolExecutor(at_once) as threads:
            held = list(threads.map(partial(play, brokers), chosen, folders, stores))
    failed = [setup for setup, has_passed in zip(chosen, held, strict=True) if not has_passed]
    note_failures(f'make setups ARGS="{setup}"' for setup in failed)
    print(f"{sum(held)} of {len(held)} set-ups passed")
    if failed:
        sys.exit(f"Their logs are in {root}")
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
