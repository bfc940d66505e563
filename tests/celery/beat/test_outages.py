"""After an outage of the store, a lone beat leads again.

tests/simulation/fleet/delays.py shows that it does not wait for its own old lease to expire.
`python -m tests.celery.beat.outages` measures two hundred outages with real processes.
"""

from pathlib import Path

import pytest

from tests.celery.beat.outages import GIVE_UP_S, TTL_S, lone_beats
from tests.harness.stores import PLUGINS_KINDS, Kind


@pytest.mark.parametrize("kind", PLUGINS_KINDS)
def test_a_lone_beat_leads_again(kind: Kind, tmp_path: Path, redis_url: str) -> None:
    with lone_beats(kind, 3, tmp_path, redis_url) as lone:
        outage = lone.outage("killed", TTL_S + 1)
    assert GIVE_UP_S not in outage.until_planned, outage
