"""Let each beat say in the election which code it runs, so that the leader knows the standbys' versions."""

from msgspec.structs import asdict

from jobguard.client import Client
from jobguard.election import Election
from jobguard.locking.lock_queue import Contender
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.schedule import Deploy


class BeatCandidate(Contender, frozen=True, kw_only=True):
    """A beat in the election. `code` is the deploy that it would register."""

    code: Deploy | None = None

    def runs(self, deploy: Deploy) -> bool:
        return self.code is not None and deploy.is_of(self.code.version, self.code.registered)


class Candidacy(Election):
    """The election of the beats. Each campaign announces the `code` that was set before it began."""

    code: Deploy | None = None

    def _contender(self, value: str) -> Contender:
        return BeatCandidate(**asdict(super()._contender(value)), code=self.code)


def candidates(client: Client, keys: Keys) -> list[BeatCandidate]:
    """Return the leader and the standbys."""
    return list(readable(client.prefix(keys.prefix("elections", "beat")).kvs, BeatCandidate))
