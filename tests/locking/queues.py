"""Count a lock's queue, and take a holder's place away."""

from jobguard.client import Client
from jobguard.lock import holders
from jobguard.locking.places import Places
from tests.harness.stores import eventually


def waiting(client: Client) -> int:
    return sum(len(each.waiters) for each in (*holders(client), *holders(client, kind="election")))


def lose(block: Places, number: int, operator: Client) -> None:
    """Release one of a shared object's places by hand, and let its next renewal come."""
    place = block._holds[number].place
    operator.delete(place.key)
    place.session._wake.set()
    eventually(lambda: place.is_lost)
