"""Watch, delay or fail what a node writes to its disk, with strace."""

import os
import subprocess
from pathlib import Path

from tests.harness import debian
from tests.harness.stores import Node

SYNCS = "fsync,fdatasync"


def trace_syncs(node: Node, *options: str) -> subprocess.Popen[bytes]:
    return trace_calls(node, SYNCS, *options)


def trace_calls(node: Node, calls: str, *options: str, spares_loop: bool = False) -> subprocess.Popen[bytes]:
    """Attach strace to a node's threads. A SIGINT ends it, and lets the node go on.

    A traced thread waits for strace twice in every system call. On a busy machine, a traced event loop
    therefore answers ten times as slowly, even if no call is delayed on purpose.
    """
    assert node.process is not None
    pid = str(node.process.pid)
    if spares_loop:
        threads = [
            f"--attach={each.name}" for each in Path(f"/proc/{pid}/task").iterdir() if each.name != pid
        ]
    else:
        threads = ["--follow-forks", f"--attach={pid}"]
    return subprocess.Popen(
        [str(debian.program(*debian.STRACE)), f"--trace={calls}", *threads, *options],
        env={**os.environ, **debian.environment("libunwind8")},
        stderr=subprocess.PIPE,
    )
