"""Let a process of a released build send a test's requests to PostgreSQL, with that build's own code."""

import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Protocol

from jobguard.etcd.http import AnswerLost, NotConnected
from jobguard.postgres import channel
from tests.harness import releases


class Dial(Protocol):
    def __call__(self, url: str, deadline: float) -> Any:
        """Return a Channel. Raises NotConnected."""


def of_this_build(url: str, deadline: float) -> channel.Channel:
    return channel.Channel(url, lambda: None, deadline)


@contextmanager
def of_release(release: str) -> Iterator[Dial]:
    """Run the process. Its channels serve one thread at a time."""

    def call(number: int | None, method: str, *arguments: object) -> Any:
        assert process.stdin
        assert process.stdout
        pickle.dump((number, method, arguments), process.stdin)
        process.stdin.flush()
        if isinstance(result := pickle.load(process.stdout), Exception):
            raise result
        return result

    class Remote:
        reusable = True

        def __init__(self, url: str, deadline: float) -> None:
            self._number = call(None, "open", url, deadline)

        def __getattr__(self, method: str) -> Any:
            return partial(call, self._number, method)

    command = [sys.executable, "-m", __name__, str(releases.build(release))]
    environment, pipe = os.environ | releases.variables(release), subprocess.PIPE
    with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe) as process:
        try:
            yield Remote
        finally:
            process.kill()


def _serve() -> None:
    assert channel.__file__.startswith(sys.argv[1]), f"{channel.__file__} is not the release's"
    channels: list[channel.Channel] = []
    with suppress(EOFError):  # the test has ended
        while True:
            number, method, arguments = pickle.load(sys.stdin.buffer)
            try:
                if number is None:
                    channels.append(of_this_build(*arguments))
                    result: object = len(channels) - 1
                else:
                    result = getattr(channels[number], method)(*arguments)
            except (NotConnected, AnswerLost, TimeoutError) as error:
                result = error
            pickle.dump(result, sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()
