"""Values that belong together are one validated object, and a program keeps the last good one."""

import threading
from dataclasses import dataclass, field, make_dataclass

import msgspec
import pytest

from jobguard import observe
from jobguard.client import Client
from jobguard.config import Config
from jobguard.errors import ConfigurationError, ServerError
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.operator import Audit
from jobguard.typed_config import TypedConfig
from tests.harness.child_process import in_child
from tests.harness.patience import in_time
from tests.harness.stores import Cluster, eventually


class Database(msgspec.Struct, frozen=True):
    host: str
    port: int = 5432


class Range(msgspec.Struct, frozen=True):
    low: int = 0
    high: int = 0

    def __post_init__(self) -> None:
        if self.low > self.high:
            raise ValueError("low is above high")


def test_the_fields_are_the_values_that_config_and_the_command_know(client: Client, other: Client) -> None:
    here, there = client.config("db", Database), other.config("/db/", Database)
    here.update(Database("db1"))
    assert dict(Config("db", client)) == {"host": "db1", "port": 5432}
    assert here.value == Database("db1")
    eventually(lambda: there.value == Database("db1"))
    there.update(host="db2")
    assert there.value == Database("db2")
    eventually(lambda: here.value == Database("db2"))


def test_asking_for_the_same_values_again_gives_the_same_object(client: Client) -> None:
    assert client.config("db", Database) is client.config("db", Database)
    assert client.config("db", Database) is not client.config("db", Range)


def test_without_a_valid_value_there_is_an_error_that_says_what_is_missing(client: Client) -> None:
    database = client.config("db", Database)
    with pytest.raises(ConfigurationError, match=r"'db' of type Database cannot .* missing .* `host`"):
        _ = database.value
    database.update(host="db1")
    assert database.value.port == 5432


def test_a_wrong_value_is_refused_when_it_is_written(client: Client) -> None:
    database, numbers = client.config("db", Database), client.config("range", Range)
    database.update(host="db1")
    before = client.get(client.key("config", "db", "host"))
    for wrong, why in (
        ({"port": "x"}, r"Expected `int`, got `str` - at `\$.port`"),
        ({"hots": "x"}, "'hots'"),
    ):
        with pytest.raises(ConfigurationError, match=why):
            database.update(host="db2", **wrong)
    assert client.get(client.key("config", "db", "host")) == before
    numbers.update(low=3, high=5)
    with pytest.raises(ConfigurationError, match="low is above high"):
        numbers.update(low=7)
    numbers.update(low=7, high=9)
    assert numbers.value == Range(7, 9)


def test_fields_that_change_together_replace_the_object_once(client: Client, other: Client) -> None:
    """A reader that saw half of a change would connect to the new host at the old port."""
    writer, reader = client.config("db", Database), other.config("db", Database)
    writer.update(Database("db0", 0))
    seen: list[Database] = [reader.value]
    last = threading.Event()

    @reader.on_change
    def changed(value: Database) -> None:
        seen.append(value)
        if value.port == 50:
            last.set()

    for number in range(1, 51):
        writer.update(host=f"db{number}", port=number)
    in_time(last.wait(30))
    assert all(value.host == f"db{value.port}" for value in seen)
    ports = [value.port for value in seen]
    assert ports == sorted(set(ports))


@pytest.mark.slow
def test_two_writers_of_different_fields_lose_no_change(client: Client, other: Client) -> None:
    client.config("range", Range).update(low=0, high=1000)

    def count(client: Client, name: str, numbers: range) -> None:
        for number in numbers:
            client.config("range", Range).update(**{name: number})

    thread = threading.Thread(target=count, args=(other, "high", range(999, 969, -1)))
    thread.start()
    count(client, "low", range(1, 31))
    thread.join(60)
    eventually(lambda: client.config("range", Range).value == Range(30, 970))


@pytest.mark.needs_a_server
def test_readers_keep_the_last_good_value_and_operators_see_who_they_are(
    client: Client, other: Client
) -> None:
    database = client.config("db", Database)
    database.update(Database("db1"))
    assert database.value == Database("db1")
    assert observe.config_value(other, "db/port").refused_by == []
    Config("db", other).update({"port": "x"})  # a program that does not know the type
    refusal = eventually(lambda: observe.config_value(other, "db/port").refused_by)[0]
    assert (refusal.prefix, refusal.type, refusal.pid > 0) == ("db", "Database", True)
    assert refusal.why == "Expected `int`, got `str` - at `$.port`"
    assert database.value == Database("db1")
    other.put(other.key("config", "db", "host"), '"db2"')
    assert database.value == Database("db1")  # whole or not at all
    database.update(port=5433)
    assert database.value == Database("db2", 5433)
    eventually(lambda: not observe.config_value(other, "db/port").refused_by)


def test_a_deleted_value_gives_way_to_the_default_if_there_is_one(client: Client) -> None:
    database = client.config("db", Database)
    database.update(Database("db1", 1))
    client.delete(client.key("config", "db", "port"))
    eventually(lambda: database.value == Database("db1"))
    client.delete(client.key("config", "db", "host"))
    eventually(lambda: observe.config(client).items == [])
    assert database.value == Database("db1")


def test_longer_paths_belong_to_other_objects(client: Client) -> None:
    client.config("db/replica", Database).update(host="db2")
    client.config("db", Database).update(host="db1")
    assert client.config("db", Database).value == Database("db1")
    assert client.config("db/replica", Database).value == Database("db2")


def test_each_write_leaves_an_audit_entry_of_each_value(client: Client) -> None:
    client.config("db", Database).update(Database("db1"))
    client.config("db", Database).update(Database("db2"))  # the port is as it was
    entries = [decode(kv.value, Audit) for kv in client.prefix(Keys(client.namespace).prefix("audit")).kvs]
    assert [(each.target, each.before, each.after, each.via) for each in entries] == [
        ("db/host", "", '"db1"', "python"),
        ("db/port", "", "5432", "python"),
        ("db/host", '"db1"', '"db2"', "python"),
    ]
    assert " pid " in entries[0].by


@pytest.mark.slow
@pytest.mark.needs_a_server
def test_a_forked_child_follows_by_itself(client: Client) -> None:
    database = client.config("db", Database)
    database.update(Database("db1"))

    def work() -> None:
        assert database.value == Database("db1")
        database.update(host="db2")
        assert database.value == Database("db2")

    in_child(work)
    eventually(lambda: database.value == Database("db2"))


@pytest.mark.slow
def test_the_last_known_object_stays_while_the_store_is_away(own_store: Cluster) -> None:
    with Client(own_store.endpoints, timeout=30) as client:
        database = client.config("db", Database)
        database.update(Database("db1"))
        own_store.crash()
        assert database.value == Database("db1")
        own_store.nodes[0].start()
        own_store.wait_healthy()
        with Client(own_store.endpoints, timeout=30) as other:
            other.config("db", Database).update(host="db2")
        eventually(lambda: database.value == Database("db2"))


def test_closing_the_client_ends_its_threads_until_the_next_read(client: Client) -> None:
    database: TypedConfig[Database] = client.config("db", Database)
    database.update(Database("db1"))
    client.close()
    assert not database._mirror._followers
    assert database.value == Database("db1")


@dataclass(frozen=True, slots=True)
class Login:
    user: str
    password: str = field(default="", compare=False)
    ports: Range = field(default_factory=Range)

    def __post_init__(self) -> None:
        if self.user == "root":
            raise ValueError("root may not log in")


def test_a_frozen_dataclass_is_written_read_and_checked(client: Client) -> None:
    login = client.config("login", Login)
    login.update(Login("shop", ports=Range(1, 2)))
    assert login.value == Login("shop", ports=Range(1, 2))
    login.update(password="new")
    assert login.value.password == "new"
    with pytest.raises(ConfigurationError, match="root may not log in"):
        login.update(user="root")
    with pytest.raises(ConfigurationError, match="Expected `str`, got `int`"):
        login.update(user=5)
    with pytest.raises(ConfigurationError, match="or a frozen dataclass"):
        client.config("login", make_dataclass("Mutable", ["user"]))


def test_a_change_of_too_many_values_is_refused_with_the_limit(client: Client) -> None:
    names = [f"flag{number}" for number in range(127)]
    flags = client.config("flags", msgspec.defstruct("Flags", [(name, bool, False) for name in names]))
    with pytest.raises(ServerError, match="Flags was not changed: one change can have 64 values"):
        flags.update(**dict.fromkeys(names[:65], True))
    flags.update(**dict.fromkeys(names[:64], True))
    assert sum(msgspec.structs.astuple(flags.value)) == 64


@pytest.mark.slow
@pytest.mark.parametrize("too_large", [600_000, 3_000_000])
def test_a_change_of_too_many_bytes_is_refused_with_the_limit(client: Client, too_large: int) -> None:
    database = client.config("db", Database)
    database.update(host="a" * 450_000)
    database.update(host="b" * 450_000)
    with pytest.raises(ServerError, match="about 450 kB"):
        database.update(host="c" * too_large)
    untyped = Config("db", client)
    untyped["host"] = "d" * 1_500_000
    with pytest.raises(ServerError, match=r"db/host was not changed: .* 1.5 MB"):
        untyped["host"] = "e" * 1_600_000
    untyped.close()
