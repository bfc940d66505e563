"""Count the locks that are lost in a failover of a store from `cluster init`, whose clients log in.

Each client has its own login, and holds one lock. A restarted node knows no token, so all log in at once.
failover.py runs this file as a script, so that it can use the client and the store of another build.

Each process stands for a host, and has its own session, because Linux divides CPU time between sessions.
Clients use TLS only with `--tls`, because the handshakes of 500 hosts can exhaust one small machine.
"""

import logging
import multiprocessing
import os
import re
import resource
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path

from jobguard import Client
from jobguard.errors import JobguardError
from jobguard.lock import Lock
from jobguard.provision import folders
from jobguard.settings import Settings

TTL_S = 15
# In a single process, hundreds of clients would mostly wait for its GIL.
PROCESSES = 5


class Store:
    """Three nodes, each with its clients' port in `ports`, and its peers' port after it."""

    def __init__(self, folder: Path, scheme: str, ports: list[str]) -> None:
        self.hosts = folders.parse_hosts([f"s{port}=127.0.0.1:{port}" for port in ports])
        self._folder = folder
        self._running: dict[folders.Host, subprocess.Popen[bytes]] = {}
        self._urls = {host: host.client_url.replace("https", scheme) for host in self.hosts}
        folders.create(folder, self.hosts)
        for path in folder.glob("*/*.toml") if scheme == "http" else ():
            text = re.sub(r"(?m)^(cacert|cert-file|key-file) .*", "", path.read_text())
            for host, url in self._urls.items():
                text = text.replace(host.client_url, url)
            path.write_text(text)

    def client(self) -> Client:
        return Client.from_settings(Settings.from_folder(str(self._folder / folders.APP)))

    def start(self, *hosts: folders.Host) -> None:
        for host in hosts:
            own = self._folder / host.name
            command = sys.executable, "-m", "jobguard_store", f"--config-dir={own}", f"--data-dir={own}.data"
            self._running[host] = subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True)
        for host in hosts:
            with self.client().at([self._urls[host]], timeout=120) as client:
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
            return sorted(self.hosts, key=lambda host: client.status(self._urls[host]).leads)


def hold(store: Store, leader: folders.Host, name: str) -> Lock:
    client = store.client()
    # Pool processes prefer the leader, too.
    client.endpoints.prefer(client.endpoints.nodes[store.hosts.index(leader)])
    for _ in range(10):
        try:
            return client.lock(name, ttl=TTL_S).__enter__()
        except JobguardError as error:
            print(f"{name} was not taken: {error}", file=sys.stderr)
    raise SystemExit("The store is overloaded before the fault.")


def hold_all(store: Store, leader: folders.Host, numbers: range, parent: Connection) -> None:
    """Take these locks, and answer each question of the `parent` with the number that are lost."""
    os.setsid()
    locks = [hold(store, leader, f"lock{number}") for number in numbers]
    while parent.recv():
        parent.send(sum(not lock.is_valid() for lock in locks))


def lost_by(holders: Connection) -> int:
    holders.send(True)
    return int(holders.recv())


def main(fault: str, clients: str, folder: str, scheme: str, *ports: str) -> None:
    store, forks = Store(Path(folder), scheme, list(ports)), multiprocessing.get_context("fork")
    with ExitStack() as stack:
        for host in store.hosts:
            stack.callback(store.stop, host)
        store.start(*store.hosts)
        *followers, leader = store.leader_last()
        groups = []
        for first in range(PROCESSES):
            ours, theirs = forks.Pipe()
            numbers = range(first, int(clients), PROCESSES)
            process = forks.Process(target=hold_all, args=(store, leader, numbers, theirs))
            process.start()
            stack.callback(process.kill)
            theirs.close()
            groups.append(ours)
            if lost_by(ours):
                raise SystemExit("Locks were lost before the fault.")
        # Before a kill, this stands for five quiet minutes, after which the followers forget the tokens too.
        store.restart(*followers)
        if fault == "kill -9":
            store.stop(store.leader_last()[-1])
        else:
            store.restart(leader)
        time.sleep(2 * TTL_S)
        print(sum(map(lost_by, groups)))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    main(*sys.argv[1:])
