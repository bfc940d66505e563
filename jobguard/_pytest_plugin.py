"""Give pytest the option `jobguard_isolate`.

pytest loads this module in every project that has jobguard installed. So it imports no other module of
jobguard unless the option is set.
"""

# Before version 7, pytest lacks the names in the annotations.

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder

import pytest

_EACH_TEST = "jobguard-isolate-each-test"
_PACKAGES = ("jobguard", "jobguard_store", "jobguard_webui", "jobguard_migrations")


class _WithoutRewriting:
    """Finds our modules before pytest does.

    pytest compiles all modules of a distribution with a plugin again, to rewrite their assertions. Without
    its cache, as in CI, that takes a second.
    """

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.partition(".")[0] in _PACKAGES else None


def pytest_addoption(parser: pytest.Parser) -> None:
    # This is the first hook that pytest calls, before other plugins can import the application.
    # An isolation that has begun already has a finder of its own, which must stay the first.
    if "JOBGUARD_TEST_ISOLATED" not in os.environ:
        sys.meta_path.insert(0, _WithoutRewriting)
    parser.addini(
        "jobguard_isolate",
        "give each test an empty jobguard store in place of the real one",
        type="bool",
        default=False,
    )


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Begin before a conftest or pytest-django imports the application."""
    _isolate(early_config)


def pytest_configure(config: pytest.Config) -> None:
    """Begin now, if only a conftest has loaded this plugin."""
    _isolate(config)


def _isolate(config: pytest.Config) -> None:
    if not config.getini("jobguard_isolate") or config.pluginmanager.has_plugin(_EACH_TEST):
        return
    config.pluginmanager.import_plugin("jobguard.testing")
    config.pluginmanager.register(_EachTest(), _EACH_TEST)
    from jobguard.errors import ConfigurationError
    from jobguard.testing import isolated
    from jobguard.testing.isolation import is_active

    # Another start would remove the values that an earlier plugin has set.
    if is_active():
        return

    try:
        # This never stops, because the app's threads and exit handlers would then use the real store.
        isolated().start()
    except ConfigurationError as error:
        raise pytest.UsageError(str(error)) from None


class _EachTest:
    @pytest.fixture(autouse=True)
    def _jobguard_isolate(self, jobguard_isolation: object) -> None:
        """Empty the store before any other fixture of a single test."""
