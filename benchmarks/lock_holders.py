"""Count the locks that are lost in a failover of a store from `cluster init`, with TLS and logins.

Each client has its own login, and holds one lock. A restarted node knows no token, so all log in at once.
`make failover` runs this file as a script, so that it can use the client and the store of another build.
"""

import logging
import os
import resource
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from jobguard import Client
from jobguard.errors import JobguardError
from jobguard.lock import Lock
from jobguard.provision import folders
from jobguard.settings import Settings

TTL_S = 15


class Store:
    """Three nodes, each with its clients' port in `ports`, and its peers' port after it."""

    def __init__(self, folder: Path, ports: list[str]) -> None:
        self.hosts = folders.parse_hosts([f"s{port}=127.0.0.1:{port}" for port in ports])
        self._folder = folder
        self._running: dict[folders.Host, subprocess.Popen[bytes]] = {}
        folders.create(folder, self.hosts)

    def client(self) -> Client:
        return Client.from_settings(Settings.from_folder(str(self._folder / folders.APP)))

    def start(self, *hosts: folders.Host) -> None:
        for host in hosts:
            own = self._folder / host.name
            command = sys.executable, "-m", "jobguard_store", f"--config-dir={own}", f"--data-dir={own}.data"
            self._running[host] = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        for host in hosts:
            with self.client().at([host.client_url], timeout=120) as client:
                client.members()

    def stop(self, host: folders.Host, how: int = signal.SIGKILL) -> None:
        if process := self._running.pop(host, None):
            process.send_signal(how)
            process.wait()

    def restart(self, *hosts: folders.Host) -> None:
        for host in hosts:
            self.stop(host, signal.SIGTERM)
            self.start(host)

    def leader_last(self) -> list[folders.Host]:
        with self.client() as client:
            return sorted(self.hosts, key=lambda host: client.status(host.client_url).leads)


def hold(store: Store, name: str) -> Lock:
    client = store.client()
    # Pool processes do this, too.
    client.prefer_leader(5.0)
    for _ in range(10):
        try:
            return client.lock(name, ttl=TTL_S).__enter__()
        except JobguardError as error:
            print(f"{name} was not taken: {error}", file=sys.stderr)
    raise SystemExit("The store is overloaded before the fault.")


def main(fault: str, clients: str, folder: str, *ports: str) -> None:
    store = Store(Path(folder), list(ports))
    with ExitStack() as stack:
        for host in store.hosts:
            stack.callback(store.stop, host)
        store.start(*store.hosts)
        locks = [hold(store, f"lock{number}") for number in range(int(clients))]
        *followers, leader = store.leader_last()
        # Before a kill, this stands for five quiet minutes, after which the followers forget the tokens too.
        store.restart(*followers)
        if fault == "kill -9":
            store.stop(store.leader_last()[-1])
        else:
            store.restart(leader)
        time.sleep(2 * TTL_S)
        print(sum(not lock.is_valid() for lock in locks), flush=True)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    main(*sys.argv[1:])
    # The nodes are gone, so each lock would wait for its release until a timeout.
    os._exit(0)
