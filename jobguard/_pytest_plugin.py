"""Give pytest the option `jobguard_isolate`.

pytest loads this module in every project that has jobguard installed. So it imports no other module of
jobguard unless the option is set.
"""

# Before version 7, pytest lacks the names in the annotations.
from __future__ import annotations

import pytest

_EACH_TEST = "jobguard-isolate-each-test"


def pytest_addoption(parser: pytest.Parser) -> None:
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

    try:
        # This never stops, because the app's threads and exit handlers would then use the real store.
        isolated().start()
    except ConfigurationError as error:
        raise pytest.UsageError(str(error)) from None


class _EachTest:
    @pytest.fixture(autouse=True)
    def _jobguard_isolate(self, jobguard_isolation: object) -> None:
        """Empty the store before any other fixture of a single test."""
