"""The examples in docstrings run, and everything that a client gives has one."""

import doctest
import socket
import threading
from importlib import import_module

import msgspec
import pytest

import jobguard
from jobguard.client import Client

MODULES = (
    "locking.blocks",
    "client",
    "election",
    "lock",
    "mirror",
    "semaphore",
    "session",
    "typed_config",
    "watch",
)
EXAMPLES = [
    test
    for module in MODULES
    for test in doctest.DocTestFinder(exclude_empty=True).find(import_module(f"jobguard.{module}"))
    if test.examples
]


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda test: test.name)
def test_an_example_runs(example: doctest.DocTest, client: Client) -> None:
    example.globs = {
        "client": client,
        "jobguard": jobguard,
        "msgspec": msgspec,
        "socket": socket,
        "threading": threading,
        "__name__": "example",
    }
    said: list[str] = []
    runner = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS | doctest.IGNORE_EXCEPTION_DETAIL)
    assert runner.run(example, out=said.append, clear_globs=False).failed == 0, "".join(said)


def test_what_a_client_gives_has_an_example() -> None:
    given = {f"jobguard.client.Client.{name}" for name in vars(Client) if not name.startswith("_")}
    without = {"close", "from_settings", "once"}
    assert given - {test.name for test in EXAMPLES} <= {f"jobguard.client.Client.{name}" for name in without}
