"""Every role opens every page and sends every form, in each state of a real store."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import get_args
from urllib.parse import parse_qs, urlsplit

import pytest
from flask import Flask

from jobguard import Client
from jobguard.operate import people
from jobguard.runs.records.operator import Role
from jobguard_webui import create_app
from jobguard_webui.app import STORE_TIMEOUT_S
from tests.harness.seeds import SEED
from tests.harness.stores import Cluster, eventually, running
from tests.webui.conftest import TOKEN
from tests.webui.random_operator.bad_night import furnish
from tests.webui.random_operator.crawler import Person
from tests.webui.random_operator.forms import Document, Form
from tests.webui.random_operator.world import ANN, World

pytestmark = [pytest.mark.slow, pytest.mark.seeded]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running("jobguard", tmp_path, 3) as cluster:
        yield cluster


def one_of_each_role(client: Client, timeout: float) -> tuple[Flask, dict[Role, Person]]:
    app = create_app(client.at(client.urls, timeout=timeout), token=TOKEN)
    tokens = {role: people.add(client, f"{role} {timeout}", role, actor=ANN) for role in get_args(Role)}
    return app, {role: Person(app, role, Random(SEED), token) for role, token in tokens.items()}


def kinds_of_pages(app: Flask, pages: dict[str, Document]) -> list[str]:
    """Return one address for each view and each set of parameters."""
    routes = app.url_map.bind("localhost")
    parts = {address: urlsplit(address) for address in pages}
    by_kind = {(routes.match(url.path)[0], *parse_qs(url.query)): address for address, url in parts.items()}
    return list(by_kind.values())


def visit(persons: dict[Role, Person], addresses: list[str], forms: list[Form]) -> set[int]:
    """Open the pages and send the forms, and return the statuses. A `Person` fails on an answer of 500."""
    statuses = {person.open(address).status for person in persons.values() for address in addresses}
    # Each form may wait for the store's timeout, and an admin may send all that an operator may.
    senders = persons["viewer"], persons["admin"]
    return statuses | {person.send(form, person.fill(form)).status for person in senders for form in forms}


def test_no_page_breaks_and_each_recovers(cluster: Cluster) -> None:
    with Client(cluster.endpoints, timeout=30) as client, Client(cluster.endpoints, namespace="new") as new:
        furnish(World(client, Random(SEED)))
        app, patient = one_of_each_role(client, client.timeout)
        admin = patient["admin"]
        pages = admin.crawl()
        addresses = kinds_of_pages(app, pages)
        by_endpoint = {admin.endpoint(form): form for page in pages.values() for form in admin.forms(page)}
        forms = list(by_endpoint.values())
        assert len(addresses) > 25
        assert len(forms) > 15
        healthy = {
            (role, address): patient[role].open(address).status for role in patient for address in addresses
        }
        assert set(healthy.values()) <= {200, 403}

        assert 200 in visit(one_of_each_role(new, client.timeout)[1], addresses, forms)

        # With the real timeout, even a healthy store may answer too late on a busy host.
        _, persons = one_of_each_role(client, STORE_TIMEOUT_S)
        for person in persons.values():
            person.expects_outage = True
        for node in cluster.nodes[1:]:
            node.kill()
        eventually(lambda: "The store has no leader" in persons["admin"].open("/").html)
        assert 200 in visit(persons, addresses, forms)

        cluster.nodes[0].kill()
        eventually(lambda: persons["admin"].open("/").status == 503)
        assert 503 in visit(persons, addresses, forms)

        for node in cluster.nodes:
            node.start()
        cluster.wait_healthy()
        for (role, address), status in healthy.items():
            eventually(partial(has_recovered, persons[role], address, status), what=f"{address} for {role}")
        assert 200 in visit(patient, [], forms)


def has_recovered(person: Person, address: str, status: int) -> bool:
    page = person.open(address)
    return page.status == status and "The store has no leader" not in page.html
