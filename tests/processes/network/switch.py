"""Connect network namespaces through a bridge that can drop packets.

Each node has a namespace, the bridge has one, and this process and its clients have another. The namespaces
have no names, so they disappear with their processes. A packet is dropped after it has left its host, so its
sender gets no error.

Invariant: this process leaves the machine's network namespace before it runs any command.
"""

import ctypes
import json
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from tests.harness.missing import MissingProgram

_PROGRAMS = ("ip", "tc", "ss", "unshare", "nsenter")
_CLONE_NEWNET = 0x40000000
_SUBNET = "192.0.2"


@dataclass(frozen=True, slots=True)
class Namespace:
    """The network namespace of the process `pid`."""

    pid: int

    @property
    def enter(self) -> list[str]:
        """The words that make a command run in this namespace."""
        return ["nsenter", f"--target={self.pid}", "--net"]

    def run(self, command: str) -> str:
        return subprocess.check_output([*self.enter, "sh", "-c", command], text=True, timeout=60)


@dataclass(frozen=True, slots=True)
class Host:
    namespace: Namespace
    address: str

    def connections(self) -> list[list[str]]:
        """Return both ends of each established TCP connection, as ADDRESS:PORT."""
        table = self.namespace.run("ss --tcp --numeric --no-header state established")
        return [line.split()[-2:] for line in table.splitlines()]


class Switch:
    """A bridge whose ports share one list of filters. A filter diverts packets into a dead end."""

    def __init__(self, namespace: Namespace) -> None:
        self.hosts: dict[str, Host] = {}
        self._namespace = namespace
        namespace.run("ip link add bridge up type bridge")
        namespace.run("ip link add sink type veth peer name dead-end")
        for device in ("sink", "dead-end"):
            # Without an IPv6 address, the device sends no packets that would count as dropped.
            namespace.run(f"ip link set {device} addrgenmode none; ip link set {device} up")

    def plug_in(self, name: str, namespace: Namespace) -> None:
        host = Host(namespace, f"{_SUBNET}.{len(self.hosts) + 1}")
        self._namespace.run(f"ip link add {name} up master bridge type veth peer eth0 netns {namespace.pid}")
        self._namespace.run(f"tc qdisc add dev {name} ingress_block 1 ingress")
        namespace.run(f"ip address add {host.address}/24 dev eth0")
        namespace.run("ip link set eth0 up && ip link set lo up")
        # The kernel must soon give up the sockets of a killed process, or it would close them after a "boot".
        namespace.run("echo 1 > /proc/sys/net/ipv4/tcp_orphan_retries")
        self.hosts[name] = host

    def drop_between(self, *pairs: Sequence[str]) -> None:
        """Drop the packets between the ends of each pair, in both directions. An end is ADDRESS[:PORT]."""
        commands = []
        for one, other in pairs:
            for source, destination in ((one, other), (other, one)):
                matches = f"{_match(source, 'src', 'sport')} {_match(destination, 'dst', 'dport')}"
                action = "action mirred egress redirect dev sink"
                commands.append(f"filter add block 1 protocol ip priority 1 u32 {matches} {action}")
        batch = "\n".join(commands)
        self._namespace.run(f"echo '{batch}' | tc -batch -")

    def heal(self) -> None:
        self._namespace.run("tc filter delete block 1")

    def dropped_packets(self) -> int:
        (sink,) = json.loads(self._namespace.run("ip -json -statistics link show sink"))
        return int(sink["stats64"]["tx"]["packets"])


def leave_the_machines_network() -> None:
    """Move this process into an empty network namespace. Raises MissingProgram."""
    has_programs = all(shutil.which(program) for program in _PROGRAMS)
    if not has_programs or ctypes.CDLL(None).unshare(_CLONE_NEWNET) != 0:
        raise MissingProgram(f"This check needs root on Linux, and the programs {', '.join(_PROGRAMS)}.")
    Namespace(os.getpid()).run("ip link set lo up")
    # A proxy of the machine cannot be reached from here.
    os.environ["no_proxy"] = "*"


@contextmanager
def connecting(names: Sequence[str]) -> Iterator[Switch]:
    """Connect a new host for each name, and this process as the host "clients"."""
    with ExitStack() as stack:
        switch = Switch(stack.enter_context(_new_namespace()))
        for name in names:
            switch.plug_in(name, stack.enter_context(_new_namespace()))
        switch.plug_in("clients", Namespace(os.getpid()))
        yield switch


@contextmanager
def _new_namespace() -> Iterator[Namespace]:
    """Hold a namespace with `cat`, which ends when its input closes, even if this process is killed."""
    command = ["unshare", "--net", "sh", "-c", "echo ready; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        greeting = holder.stdout.readline()
        assert greeting == b"ready\n", "unshare could not create a network namespace"
        yield Namespace(holder.pid)


def _match(end: str, address_field: str, port_field: str) -> str:
    address, _, port = end.partition(":")
    if not port:
        return f"match ip {address_field} {address}"
    return f"match ip {address_field} {address} match ip {port_field} {port} 0xffff"
