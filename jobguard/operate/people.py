"""List, add and remove those who may use the web UI and the REST API: people and programs with a role."""

import secrets
from datetime import datetime
from hashlib import sha256

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError
from jobguard.etcd.txn import compare_absent, compare_present, delete_op, put_op
from jobguard.observe import NotFound
from jobguard.observe.paging import Page
from jobguard.observe.reader import Reader
from jobguard.operate.audited import Actor, commit
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode, readable
from jobguard.runs.records.operator import Person, Role

_NAME_MAX = 80


class KnownPerson(msgspec.Struct, frozen=True, kw_only=True):
    """A person or a program with a role. Without a token, it signs in through a proxy."""

    name: str
    role: Role
    has_token: bool
    since: datetime
    by: str


def digest(token: str) -> str:
    """Return the digest that the store keeps of a token. Tokens are long and random, so it cannot be
    reversed.
    """
    return sha256(token.encode()).hexdigest()


def list_people(client: Client, *, stale: bool = False) -> Page[KnownPerson]:
    reader = Reader(client, stale)
    snapshot = reader.read_parts("people")
    people = readable(snapshot.ranges[0], Person)
    items = [
        KnownPerson(
            name=person.name,
            role=person.role,
            has_token=bool(person.digest),
            since=person.since,
            by=person.by,
        )
        for person in people
    ]
    return reader.page(items, snapshot.revision)


def add(client: Client, name: str, role: Role, *, actor: Actor, with_token: bool = True) -> str:
    """Add a person or a program, and return its new token, or an empty text without `with_token`.

    The store keeps only the token's digest. A person without a token signs in through a proxy.
    Raises ConfigurationError if there is this name already.
    """
    name = name.strip()
    if not name or not name.isprintable() or len(name) > _NAME_MAX:
        raise ConfigurationError(f"a name needs 1 to {_NAME_MAX} printable characters")
    token = f"jgp_{secrets.token_urlsafe(32)}" if with_token else ""
    audit = actor.audit("admit", f"person {name}", after=role)
    record = Person(name=name, role=role, digest=digest(token) if token else "", since=audit.at, by=audit.by)
    key = Keys(client.namespace).person(name)
    if not commit(client, audit, [compare_absent(key)], [put_op(key, encode(record))]):
        raise ConfigurationError(f"{name} already exists; to change the role or the token, remove it first")
    return token


def remove(client: Client, name: str, *, actor: Actor) -> None:
    """Remove a person or a program. Its token and its sessions end within a minute. Raises NotFound."""
    key = Keys(client.namespace).person(name)
    if not commit(client, actor.audit("dismiss", f"person {name}"), [compare_present(key)], [delete_op(key)]):
        raise NotFound(f"there is no person {name!r}")
