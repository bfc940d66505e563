"""Make a server's commits wait for a standby."""

from tests.harness.postgres import Postgres


def set_standby(server: Postgres, name: str) -> None:
    with server.admin() as admin:
        admin.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        admin.execute("SELECT pg_reload_conf()")
