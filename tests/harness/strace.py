"""Watch, delay or fail what a node writes to its disk, with strace."""

import os
import subprocess

from tests.harness import debian
from tests.harness.stores import Node

SYNCS = "fsync,fdatasync"


def trace_syncs(node: Node, *options: str) -> subprocess.Popen[bytes]:
    return trace_calls(node, SYNCS, *options)


def trace_calls(node: Node, calls: str, *options: str) -> subprocess.Popen[bytes]:
    """Attach strace to all threads of a node. A SIGINT ends it, and lets the node go on."""
    assert node.process is not None
    program = debian.program(*debian.STRACE)
    trace = ("--follow-forks", f"--trace={calls}", f"--attach={node.process.pid}")
    return subprocess.Popen(
        [str(program), *trace, *options],
        env={**os.environ, **debian.environment("libunwind8")},
        stderr=subprocess.PIPE,
    )
