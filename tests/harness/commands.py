"""Start `jobguard run` as a user does, and see how it ends."""

import os
import subprocess
from collections.abc import Callable

from jobguard import Client
from tests.harness.forked import JOBGUARD, popen

Start = Callable[..., subprocess.Popen[str]]


def start(client: Client, *arguments: str, timeout: int = 30, **env: str) -> subprocess.Popen[str]:
    """Start `jobguard run` with these arguments and the client's store."""
    return popen(
        [JOBGUARD, "run", *arguments],
        env={
            **os.environ,
            "JOBGUARD_ENDPOINTS": ",".join(client.urls),
            "JOBGUARD_NAMESPACE": client.namespace,
            "JOBGUARD_TIMEOUT": str(timeout),
            **env,
        },
        text=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
