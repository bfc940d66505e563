"""A Django project, in a process of its own, that fences in the database whose URL is its argument."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from types import SimpleNamespace

import django
import pymysql
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from sqlalchemy import make_url

import jobguard
from jobguard.errors import Fenced
from jobguard.fencing.django import advance, fence, move
from jobguard.testing import fake_run


def set_up(database: str) -> None:
    url = make_url(database)
    pymysql.install_as_MySQLdb()
    engine = url.get_backend_name().replace("sqlite", "sqlite3")
    default = {"ENGINE": f"django.db.backends.{engine}", "NAME": url.database, "TIME_ZONE": "GMT"}
    default |= {"HOST": url.host, "PORT": url.port, "USER": url.username}
    if engine == "mysql":  # the level at which InnoDB locks gaps
        default["OPTIONS"] = {"isolation_level": "repeatable read"}
    second = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(
        INSTALLED_APPS=["jobguard.fencing.django"],
        DATABASES={"default": default, "second": second},
        USE_TZ=True,
    )
    django.setup()
    call_command("check", databases=["default"], fail_level="WARNING")
    call_command("makemigrations", check=True, dry_run=True)
    call_command("migrate")
    call_command("migrate", database="second")


def write(resource: str, token: int, cluster_id: int = 1, using: str | None = None) -> None:
    with transaction.atomic(using):
        fence(resource, SimpleNamespace(fencing_token=token, cluster_id=cluster_id), using=using)


def a_late_holder_is_refused() -> None:
    for token in (5, 5, 9):
        write("outbox", token)
    with pytest.raises(Fenced, match=r"'outbox' has seen token 9; 5 came too late$"):
        write("outbox", 5)
    with pytest.raises(Fenced, match="the store was unreachable"):
        write("other", 0)
    write("Outbox", 5)
    write("outbox", 5, using="second")


def it_needs_a_transaction_in_its_own_database() -> None:
    with transaction.atomic(), pytest.raises(transaction.TransactionManagementError, match="using='second'"):
        advance("outbox", 9, 1, using="second")


def another_cluster_is_refused_until_moved() -> None:
    write("moved", 900, 2**64 - 1)
    with pytest.raises(Fenced, match=r'django\.move\("ffffffffffffffff", "cd"\)'):
        write("moved", 3, 0xCD)
    assert move("ffffffffffffffff", 0xCD) == 1
    write("moved", 3, 0xCD)


def holders_arrive_at_once() -> None:
    together = Barrier(3, timeout=60)

    def arrive(name: str) -> None:
        try:
            for number in range(20):
                together.wait()
                write(f"{number}-{name}", 1)
        except Exception:
            together.abort()
            raise
        finally:
            connection.close()

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(arrive, "aab"))


def an_idle_limit_lasts_for_one_transaction() -> None:
    def limit() -> str:
        with connection.cursor() as cursor:
            cursor.execute("SHOW idle_in_transaction_session_timeout")
            return str(cursor.fetchone()[0])

    has_limit = connection.vendor == "postgresql"
    with transaction.atomic():
        fence("limited", SimpleNamespace(fencing_token=1, cluster_id=1), idle_timeout=3600)
        assert not has_limit or limit() == "1h"
    assert not has_limit or limit() == "0"


def the_documented_call_works() -> None:
    page = (Path(__file__).parents[2] / "docs/locks.md").read_text()
    with fake_run(fencing_token=9):
        exec(page.partition("### Django")[2].split("```")[1].removeprefix("python"), {"jobguard": jobguard})
    with pytest.raises(Fenced):
        write("reports", 5)


if __name__ == "__main__":
    set_up(sys.argv[1])
    a_late_holder_is_refused()
    it_needs_a_transaction_in_its_own_database()
    another_cluster_is_refused_until_moved()
    holders_arrive_at_once()
    an_idle_limit_lasts_for_one_transaction()
    the_documented_call_works()
