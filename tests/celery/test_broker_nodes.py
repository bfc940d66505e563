"""A process tries the broker's nodes in their order, and a beat stays where the workers listen."""

import pytest

from jobguard.celery import broker_nodes
from jobguard.celery.broker_nodes import BrokerNodes


def followed(*, share_data: bool = False) -> BrokerNodes:
    nodes = BrokerNodes("abc", share_data=share_data)
    nodes.is_followed = True
    return nodes


def test_a_node_is_tried_last_only_while_it_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = BrokerNodes("abc", share_data=False)
    nodes.note_failure("a", has_stalled=True)
    nodes.move_home("b")
    assert [*nodes.candidates()] == ["b", "c", "a"]
    monkeypatch.setattr(broker_nodes, "_SET_BACK_S", 0.0)
    assert [*nodes.candidates()] == ["a", "b", "c"]


def test_a_beat_waits_for_a_stalled_redis_as_the_workers_do() -> None:
    nodes = followed()
    tried = []
    for url in nodes.candidates():
        tried.append(url)
        nodes.note_failure(url, has_stalled=True)
    assert tried == [*nodes.candidates()] == ["a"]


def test_a_beat_leaves_a_stalled_node_of_a_cluster() -> None:
    nodes = followed(share_data=True)
    nodes.note_failure("a", has_stalled=True)
    assert next(nodes.candidates()) == "b"


def test_a_beat_leaves_a_node_that_has_cut_its_connections_and_does_not_return_by_itself() -> None:
    nodes = followed()
    nodes.note_failure("a", has_stalled=False)
    assert next(nodes.candidates()) == "b"
    nodes.move_home("b")
    nodes.note_success("a")
    assert next(nodes.candidates()) == "b"
    assert nodes.should_leave("a")
    assert not nodes.may_have_workers("a")
