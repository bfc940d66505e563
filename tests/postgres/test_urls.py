"""URLs are read as platforms and libraries write them, and their password is shown nowhere."""

import subprocess
import sys
from itertools import islice
from urllib.parse import quote

import pytest

from jobguard import Client
from jobguard.cli.options import read_settings
from jobguard.doctor.store import check_store
from jobguard.errors import ConfigurationError, Unavailable
from jobguard.inputs.urls import ignored_schema
from jobguard.postgres.link import parameters_of
from jobguard.settings import Settings
from jobguard.system.extras import install_command
from tests.harness.postgres import PASSWORD, Postgres


@pytest.mark.parametrize(
    ("url", "password", "expected"),
    [
        (
            "postgres://u7:SECRET@ec2-1.compute.example:5432/d8",
            "SECRET",
            {"user": "u7", "host": "ec2-1.compute.example", "port": "5432", "dbname": "d8"},
        ),
        (
            "postgresql://app:SECRET@db.rds.example/shop?sslmode=verify-full&sslrootcert=/etc/rds.pem",
            "SECRET",
            {"host": "db.rds.example", "sslmode": "verify-full", "sslrootcert": "/etc/rds.pem"},
        ),
        ("postgres://app:SECRET%2F%40%2C@db/shop", "SECRET/@,", {"host": "db", "dbname": "shop"}),
        ("postgres://app:SECRET/?#, a=b:@x@db/shop", "SECRET/?#, a=b:@x", {"host": "db", "dbname": "shop"}),
        ("postgres://me%40azure:SECRET@db/shop", "SECRET", {"user": "me@azure"}),
        ("postgres://db/shop?user=app&password=SECRET@x", "SECRET@x", {"user": "app", "host": "db"}),
        ("postgres://%2Fvar%2Frun%2Fpostgresql/shop", None, {"host": "/var/run/postgresql"}),
        ("postgres://app:SECRET@%2Fcloudsql%2Fa%3Ab%3Ac/shop", "SECRET", {"host": "/cloudsql/a:b:c"}),
        ("postgres://app:SECRET@/shop?host=/cloudsql/a:b:c", "SECRET", {"host": "/cloudsql/a:b:c"}),
        (
            "postgres://app:SECRET@//cloudsql/a:b:c/shop",
            "SECRET",
            {"host": "/cloudsql/a:b:c", "dbname": "shop"},
        ),
        ("postgresql:///shop", None, {"dbname": "shop"}),
        ("postgres://app:@db/shop", None, {"user": "app"}),
        ("postgis://app:SECRET@[::1]:6432/shop?conn_max_age=600", "SECRET", {"host": "::1", "port": "6432"}),
        ("'postgresql+psycopg2://app:SECRET@a:1,b:2/shop'", "SECRET", {"host": "a,b", "port": "1,2"}),
        ("psql://app:SECRET@db/shop?ATOMIC_REQUESTS=True&encoding=utf8&supa=x", "SECRET", {"host": "db"}),
        ("postgresql+asyncpg://app@db/shop?ssl=prefer", None, {"sslmode": "prefer"}),
        ("postgres://app@db/shop?ssl=true&connection_limit=1&schema=shop", None, {"sslmode": "require"}),
        ("postgres://app@db/shop?options=-c search_path=app", None, {"options": "-c search_path=app"}),
        ("postgres://app@db/shop?options=-c+a%3D1+-c+b%3DUTC+1", None, {"options": "-c a=1 -c b=UTC+1"}),
        ("postgresql+psycopg://app@/shop?host=a:1&host=b%3A2", None, {"host": "a,b", "port": "1,2"}),
    ],
)
@pytest.mark.usefixtures("each_driver")
def test_a_url_is_read_and_kept_without_its_password(
    url: str, password: str | None, expected: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", url)
    settings = Settings.from_environment()
    client = Client.from_settings(settings)
    assert settings.password == password
    assert expected.items() <= parameters_of(*client.urls).items()
    assert client.urls == settings.endpoints
    assert "SECRET" not in f"{settings!r} {client!r}"


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("postgres://app:SECRET@db/shop,http://node:2379", "must be the only endpoint"),
        ("http://node:2379,postgres://app:SECRET@db/shop", "must be the only endpoint"),
        ("postgres://app:SECRET/shop", "must be of the form"),
        ("postgres://app:SECRET@db:port/shop", "must be of the form"),
        ("postgres://app:SECRET@db/shop?sslmod=require", 'invalid URI query parameter: "sslmod"'),
        ("postgres://app@db/shop?sslpassword=SECRET", "put it into a service file"),
        ("postgres://db/shop?password=SECRET", "a password needs a username"),
        ("postgres://app@db/shop?password=x&SECRET", "write & in a password as %26"),
        ("postgres://app@db/shop?sslmode=require;Password=SECRET", "the password is in the wrong place"),
        ("postgres://app:SECRET@db/shop?connect_timeout=soon", "must be a whole number of seconds"),
        *(
            (mistyped, "write a database's address as postgres://")
            for mistyped in (
                "jdbc:postgresql://db/shop?user=app&password=x@SECRET",
                "host=db user=app password=SECRET",
                "host = db password = SECRET",
                "postgress://app:SECRET@db/shop",
                "postgres:/app:SECRET@db",
                "DATABASE_URL=postgres://app:SECRET@db",
                "app:SECRET@db:5432/shop",
            )
        ),
    ],
)
def test_a_bad_url_gets_one_sentence(url: str, says: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", url)
    with pytest.raises(ConfigurationError, match=says) as caught:
        Client.from_settings(Settings.from_environment())
    assert "SECRET" not in str(caught.value)


@pytest.mark.parametrize(
    "parameter",
    ["currentSchema=staging", "schema=staging", "search_path=staging", "options=-csearch_path=staging"],
)
def test_a_schema_in_the_url_gets_a_warning_and_the_data_stays_where_it_is(
    url: str, client: Client, parameter: str
) -> None:
    client.put("k", "v")
    with Client.from_settings(Settings(endpoints=(f"{url}?{parameter}",), timeout=60)) as staging:
        assert staging.get("k") is not None
        _, warning = islice(check_store(staging), 2)
    assert (warning.status, "names the schema 'staging'" in warning.text) == ("warn", True)
    assert not ignored_schema(staging.urls[0], namespace="staging")
    assert not ignored_schema(staging.urls[0].replace("staging", "public"), namespace="default")


@pytest.mark.parametrize(
    "written", ["$DATABASE_URL", "'$DATABASE_URL'", "${DATABASE_URL}", "$(DATABASE_URL)"]
)
def test_the_setting_may_name_the_platforms_variable(written: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", "postgres://app:SECRET$HOME@db/shop")
    by_option = read_settings({"setting_endpoints": written})
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", written)
    for settings in (Settings.from_environment(), by_option):
        assert (settings.endpoints, settings.password) == (("postgresql://app@db/shop",), "SECRET$HOME")


@pytest.mark.parametrize(
    ("value", "says"),
    [
        ("", "the variable DATABASE_URL is not set"),
        ("$DATABASE_URL", "must have a URL"),
        ("mysql://app:SECRET@db/shop", "write a database's address as postgres://"),
    ],
)
def test_a_named_variable_without_such_a_url_gets_one_sentence(
    value: str, says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", value)
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", "$DATABASE_URL")
    with pytest.raises(ConfigurationError, match=says) as caught:
        Settings.from_environment()
    assert "SECRET" not in str(caught.value)


def test_certificates_for_nodes_are_not_silently_ignored() -> None:
    with pytest.raises(ConfigurationError, match="put sslmode"):
        Client("postgres://db/shop", cacert="ca.pem")


@pytest.mark.usefixtures("each_driver")
def test_a_socket_leads_to_the_same_store(server: Postgres, database: str, client: Client) -> None:
    client.put("k", "v")
    folder = quote(str(server.data), safe="")
    for url in (
        f"postgres://app@{folder}:{server.port}/{database}",
        f"postgres:///{database}?host={server.data}&port={server.port}&user=app",
    ):
        with Client(url, timeout=60) as near:
            assert near.get("k") is not None


@pytest.mark.usefixtures("each_driver")
def test_the_password_and_sslmode_reach_the_server(server: Postgres) -> None:
    name = server.new_database(owner="guarded")
    url = server.url_of(name, f"guarded:{PASSWORD}")
    with (
        Client(url, timeout=60) as right,
        Client(server.url_of(name, "guarded"), password=PASSWORD, timeout=60) as apart,
    ):
        right.put("k", "v")
        assert apart.get("k") is not None
        with pytest.raises(Unavailable, match="password authentication failed") as caught:
            Client(f"{url.replace(PASSWORD, PASSWORD + '2')}").status(right.urls[0])
        assert PASSWORD not in str(caught.value)
    secure = Client(f"{url}?sslmode=require", timeout=60)
    with pytest.raises(Unavailable, match="does not support SSL"):
        secure.status(secure.urls[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("missing", "says"),
    [
        (["psycopg"], "psycopg2 works"),
        (["psycopg2"], "psycopg works"),
        (
            ["psycopg", "psycopg2"],
            f"a store in PostgreSQL needs psycopg2 or psycopg 3: {install_command('postgres')}",
        ),
    ],
)
def test_either_driver_will_do_and_only_such_a_url_needs_one(url: str, missing: list[str], says: str) -> None:
    program = f"""
import sys
sys.modules.update(dict.fromkeys({missing}))  # now importing them fails
loaded = lambda: [name for name in ("psycopg", "psycopg2") if sys.modules.get(name)]
import jobguard.celery.worker.boot, jobguard.celery.beat, jobguard.cli.cluster
jobguard.Client("http://node:2379")
assert not loaded()
try:
    jobguard.Client(sys.argv[1], timeout=60).put("k", "v")
    print(*loaded(), "works")
except jobguard.ConfigurationError as error:
    print(error)
"""
    ran = subprocess.run([sys.executable, "-c", program, url], capture_output=True, text=True, timeout=100)
    assert (ran.stdout, ran.stderr) == (f"{says}\n", "")
