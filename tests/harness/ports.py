"""Choose TCP ports that no other program uses, or is about to use.

The kernel may choose a port that another test has chosen for a server that is still starting, or that will be
started again. So these ports lie below the kernel's range. Each test process has a span of its own, and holds
the first port of it. A closed connection blocks its port for a minute, so a fast process needs further spans.
"""

import socket
from collections.abc import Iterator
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path

_SPANS = range(11_000, 31_000, 200)
_refusing: set[int] = set()


def free_ports(count: int) -> list[int]:
    """Return `count` free TCP ports on loopback. None of them is returned again soon.

    They are consecutive, because `cluster init` gives a node the port after its client port, too.
    """
    for _ in _SPANS:
        ports: list[int] = []
        for port in islice(_spans[-1], 2 * _SPANS.step):
            if port not in _refusing and _is_free(port):
                ports = [*ports, port] if port - 1 in ports else [port]
            if len(ports) == count:
                return ports
        _spans.append(_new_span())
    raise OSError(f"no span has {count} consecutive ports left")


def refusing_port() -> int:
    """Return a port that refuses connections until this process ends, because no server is given it.

    It is not bound, because macOS lets a connection to a bound port time out if nothing listens there.
    """
    (port,) = free_ports(1)
    _refusing.add(port)
    return port


def own_ports() -> set[int]:
    """Return the local ports of all TCP connections that this process has."""
    held = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the one by which we list them
            held.add(str(descriptor.readlink()))
    table = [line.split() for line in Path("/proc/self/net/tcp").read_text().splitlines()[1:]]
    return {int(line[1].rpartition(":")[2], 16) for line in table if f"socket:[{line[9]}]" in held}


def _new_span() -> Iterator[int]:
    """Take a span for this process, and return its ports in an endless cycle."""
    for first in _SPANS:
        if _taken(first):
            return cycle(range(first + 1, first + _SPANS.step))
    raise OSError("other processes have all spans of ports")


def _taken(port: int) -> bool:
    """Try to hold a port until this process ends. Returns False if another one has it."""
    holder = socket.socket()
    with suppress(OSError):
        holder.bind(("127.0.0.1", port))
        holder.detach()
        return True
    holder.close()
    return False


def _is_free(port: int) -> bool:
    with socket.socket() as probe, suppress(OSError):
        probe.bind(("127.0.0.1", port))
        return True
    return False


_spans = [_new_span()]
REFUSING = f"127.0.0.1:{refusing_port()}"
"""An address for tests that need a server which cannot be reached."""
