import pytest

from tests.store.machine.started import Started


@pytest.fixture
def store() -> Started:
    """Return a new store at revision 1."""
    return Started()
