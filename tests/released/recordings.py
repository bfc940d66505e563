"""Start today's node on the data that a released build has left."""

import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.harness.stores import Node, make
from tests.released.readings import FLAGS


def unpack(archive: Path, folder: Path) -> Path:
    with tarfile.open(archive) as packed:
        packed.extractall(folder)
    return folder


@contextmanager
def node_on(archive: Path, folder: Path) -> Iterator[Node]:
    """Unpack the archive into `folder`, and serve that copy."""
    (node,) = make("jobguard", unpack(archive, folder), extra=FLAGS).nodes
    node.start()
    try:
        node.wait_until_ready()
        yield node
    finally:
        node.kill()
