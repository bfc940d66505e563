"""The random operator works on our store alone."""

from random import Random

import pytest
from flask import Flask

from jobguard import Client
from tests.harness.seeds import SEED
from tests.harness.stores import Kind
from tests.webui.random_operator.operator import Operator
from tests.webui.random_operator.world import World


@pytest.fixture(scope="session")
def kind() -> Kind:
    return "jobguard"


@pytest.fixture
def operator(app: Flask, client: Client, monkeypatch: pytest.MonkeyPatch) -> Operator:
    # The workers are only records, so none will answer.
    monkeypatch.setattr("jobguard.operate.stacks.STACK_ANSWER_S", 0.01)
    return Operator(app, World(client, Random(SEED)))
