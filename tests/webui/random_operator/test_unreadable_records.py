"""A record that a later version or a stray hand has written takes no page and no route down."""

import inspect
from collections.abc import Iterator
from datetime import datetime

import pytest

from jobguard import Client, observe
from jobguard.runs.keys import Keys, Occurrence
from tests.harness.sample_records import NOW
from tests.webui.random_operator.actions import run_again_from_a_card_or_a_run
from tests.webui.random_operator.operator import Operator
from tests.webui.random_operator.world import World

pytestmark = pytest.mark.slow

UNREADABLE = (b'{"v":2,"from":"a later version"}', b'{"v":1}', b"\xff\x00 no JSON", b"[]", b"")


def keys_of_every_kind(world: World, run: Occurrence) -> Iterator[bytes]:
    """Yield a key of each kind that the store has, and of each further kind that `Keys` can name."""
    keys, samples = world.keys, {str: run.job, int: 1, Occurrence: run, datetime: NOW}
    samples[bytes] = keys.prefix("config") + b"a"
    found: dict[str, bytes] = {}
    for name, _ in inspect.getmembers(Keys, inspect.isfunction):
        wanted = inspect.signature(method := getattr(keys, name))
        if wanted.return_annotation is bytes and name not in ("key", "prefix"):
            needed = (each for each in wanted.parameters.values() if each.default is each.empty)
            key = method(*(samples[each.annotation] for each in needed))
            found |= {} if key.endswith(b"/") else {keys.parts(key)[0]: key}
    stored = [kv.key for kv in world.client.prefix(keys.key() + b"/", keys_only=True).kvs]
    for key in stored:
        if found.get(keys.parts(key)[0]) not in stored:
            found[keys.parts(key)[0]] = key
    yield from found.values()


@pytest.mark.release
@pytest.mark.seeded
def test_one_unreadable_record_of_any_kind_takes_no_page_down(operator: Operator, client: Client) -> None:
    world, keys = operator.world, Keys(client.namespace)
    run_again_from_a_card_or_a_run(operator)
    run = world.running_run()
    (lock,) = (each for each in observe.locks(client).items if each.run_id == observe.run_id(run))
    world.end(world.plan(run.job), observe.WENT_WRONG[0])
    addresses = dict(operator.addresses_of(run.job, observe.run_id(run), lock.id))
    lists = {rule.endpoint for rule in operator.rules(changing=False) if not rule.arguments}
    lists -= {"again.preview", "api.deploy.show"}  # they show one record, which may be the unreadable one
    faults = []
    for key in keys_of_every_kind(world, run):
        before, garbage = client.get(key), world.random.choice(UNREADABLE)
        client.put(key, garbage, before.lease if before else 0)
        try:
            statuses = operator.open_all(addresses)
            assert [each for each in sorted(lists) if statuses[each] >= 400] == []
        except AssertionError as fault:
            faults.append(f"{keys.parts(key)[0]} = {garbage!r}: {fault}")
        client.put(key, before.value, before.lease) if before else client.delete(key)
    assert not faults, "\n".join(faults)
