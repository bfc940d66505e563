"""Programs pass tokens, revisions and ids to encoders that refuse a subclass of int."""

import msgspec

from jobguard import Client, holders
from jobguard.client import get_op
from tests.harness.patience import PATIENCE_S


def test_each_token_revision_and_id_is_a_plain_int(client: Client) -> None:
    key = client.key("k")
    with (
        client.watch(key) as watch,
        client.lock("x") as lock,
        client.election("x") as election,
        client.once("x", every="1d") as turn,
    ):
        lease = election.session.lease_id
        numbers = [
            *(holder.fencing_token for holder in (lock, election, turn)),
            *(holder.cluster_id for holder in (lock, election, turn)),
            *(lease, client.keepalive(lease), client.cluster_id(), client.put(key, "v").revision),
        ]
        assert set(map(type, numbers)) == {int}
        answers = [
            *(holders(client), election.leader(), client.get(key), client.time_to_live(lease)),
            *(
                watch.poll(PATIENCE_S),
                client.txn(success=[get_op(key)]),
                client.members(),
                client.range(key),
            ),
        ]
    refused: list[object] = []
    msgspec.to_builtins(answers, enc_hook=refused.append)
    assert refused == []
