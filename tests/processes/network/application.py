"""An application that writes twice a second, follows the configuration, and holds a lock until it is killed.

    python application.py NAME NEIGHBOUR ENDPOINTS

It also waits for its neighbour's lock, so that a second holder would show. It prints each `Event` of judge.py
as a line of JSON. It uses only the public API, so an older release can run it.
"""

import itertools
import json
import os
import sys
import time
from threading import Thread

import jobguard
from jobguard.errors import OutcomeUnknown, Unavailable

PAUSE_S = 0.5


def report(client: str, kind: str, subject: str) -> None:
    line = json.dumps({"client": client, "kind": kind, "subject": subject, "at": time.monotonic()})
    # A single system call keeps the lines of several threads apart.
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def hold_lock(client: jobguard.Client, name: str, lock_name: str) -> None:
    """Take a lock, and report its loss. Queue for the neighbour's lock only after the neighbour has it."""
    while lock_name != name and not jobguard.holders(client, lock_name):
        time.sleep(PAUSE_S)
    lock = client.lock(lock_name)
    lock.acquire()
    report(name, "took", lock_name)
    while lock.is_valid():
        time.sleep(PAUSE_S)
    report(name, "lost", lock_name)


def main(name: str, neighbour: str, endpoints: str) -> None:
    client = jobguard.Client(endpoints.split(","))
    config = jobguard.Config("network", client)
    config.on_change(lambda key, _: report(name, "saw", key))
    for lock_name in (name, neighbour):
        Thread(target=hold_lock, args=(client, name, lock_name), daemon=True).start()
    # Each write has its own key, so a later write cannot hide a missing one.
    for number in itertools.count():
        key = f"{name}/{number}"
        try:
            # An assignment to `config` would also wait for the watch, and so hide how stale that is.
            client.put(config.key(key), "1")
        except Unavailable, OutcomeUnknown:
            continue
        report(name, "wrote", key)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
