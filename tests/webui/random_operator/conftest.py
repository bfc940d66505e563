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
def operator(app: Flask, client: Client) -> Operator:
    return Operator(app, World(client, Random(SEED)))
