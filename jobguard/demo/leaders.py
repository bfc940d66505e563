"""Find the processes of the demonstration that lead the beats and the store."""

import json

from jobguard.client import Client
from jobguard.demo.processes import STORES, DemoSystem
from jobguard.runs.keys import Keys


def leading_beat(system: DemoSystem, client: Client) -> str | None:
    candidates = client.prefix(Keys(client.namespace).prefix("elections", "beat")).kvs
    if not candidates:
        return None
    # The beat with the oldest election key leads.
    leader = min(candidates, key=lambda kv: kv.create_revision)
    return system.name_of(json.loads(leader.value)["pid"])


def store_leader(system: DemoSystem, client: Client) -> str | None:
    """Return the store node that all running nodes call their leader; None if they do not agree."""
    running = {s: system.endpoints[s] for s in STORES if system.processes[s].runs()}
    statuses = {store: client.status(url) for store, url in running.items()}
    ids = {status.header.member_id: store for store, status in statuses.items() if status.header}
    named = {ids.get(status.leader) for status in statuses.values()}
    return named.pop() if len(named) == 1 else None


def who_leads(system: DemoSystem, client: Client) -> str | None:
    """Name both leaders in a line. Return None until both are running processes."""
    beat = leading_beat(system, client)
    node = store_leader(system, client)
    return f"LEADERS: {beat} leads the beats, and {node} leads the store" if beat and node else None
