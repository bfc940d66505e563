"""Follow the guides for a server, and each recipe of the manual, under real systemd: `make systemd`.

The commands are read from the pages. The name of this file keeps it out of the other targets.
"""

import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.pages import blocks, shows
from tests.systemd.container import pristine_root
from tests.systemd.server import Server, section

pytestmark = [pytest.mark.release, pytest.mark.timeout(3600)]
OWN_STORE, POSTGRESQL, DAY_TWO = "operations.md", "django.md", "day-two.md"


def copy_of(root: Path, to: Path) -> Server:
    subprocess.run(["cp", "--archive", "--reflink=auto", root, to], check=True)
    return Server(to)


@pytest.fixture(scope="module")
def shop() -> Iterator[Path]:
    """The files of a server on which the shop runs with plain Celery."""
    assert os.geteuid() == 0, "systemd-nspawn needs root"
    with tempfile.TemporaryDirectory(prefix="jobguard-systemd-", dir="/var/tmp") as folder:
        server = copy_of(pristine_root(), Path(folder, "shop"))
        try:
            server.install_the_shop()
        finally:
            server.pull_the_plug()
        yield server.root


@pytest.fixture
def server(shop: Path, tmp_path: Path) -> Iterator[Server]:
    server = copy_of(shop, shop.with_name("server"))
    server.offer("/path/to/jobguard", "new")
    try:
        server.boot()
        server.wait_for_a_run("digest", by="celery")
        yield server
        (tmp_path / "journal.log").write_text(server.attempt("journalctl --no-pager").stdout)
        shutil.copy(server.path("/srv/proj/ledger"), tmp_path)
    finally:
        server.pull_the_plug()
        shutil.rmtree(server.root)


def test_the_guide_and_the_recipes_on_our_own_store(server: Server) -> None:
    go_to_production(server)
    reboot_during_a_job(server)
    certificate = server.path("/etc/jobguard/node/node.pem").read_bytes()
    server.follow(blocks(section(OWN_STORE, "Renew certificates"), "console")[0])
    assert server.path("/etc/jobguard/node/node.pem").read_bytes() != certificate
    boot_with_a_certificate_that_the_node_cannot_read(server)

    change_the_password(server, OWN_STORE)
    server.check(
        "jobguard cluster status --username app --password-file /etc/jobguard/app/password",
        "authentication failed",
    )

    server.recipe(OWN_STORE, "Back up every night")
    automatic = set(server.path("/var/lib/jobguard/backups").iterdir())
    restore(server, blocks(section(OWN_STORE, "Restore"), "console"), "backup.jobguard")
    assert set() < automatic <= set(server.path("/var/lib/jobguard/backups").iterdir())

    switch_off_and_on_again(server)
    server.recipe(DAY_TWO, "Switch off")
    server.recipe(DAY_TWO, "Uninstall jobguard")
    server.recipe(OWN_STORE, "Remove the store")
    assert_removed(server)


def test_an_upgrade_from_the_former_release_and_back(server: Server) -> None:
    server.offer("/path/to/jobguard", "former")
    go_to_production(server)
    server.run("jobguard schedules pause report --reason 'kept by both releases'")
    server.recipe(OWN_STORE, "Back up every night")
    for release in ("new", "former"):
        server.offer("/path/to/jobguard", release)
        server.recipe(OWN_STORE, "Upgrade")
        (wheel,) = server.path(f"/wheels/{release}").iterdir()
        version = wheel.name.split("-")[1]
        for command in ("jobguard cluster status", "/srv/proj/.venv/bin/jobguard --version"):
            assert version in server.run(command)
        assert "kept by both releases" in server.run("jobguard schedules list -o json | grep kept")
        server.assert_healthy()


def test_the_guide_and_the_recipes_on_postgresql(server: Server) -> None:
    go_to_production(server, postgresql=True)
    reboot_during_a_job(server)
    server.recipe(POSTGRESQL, "Upgrade")
    server.assert_healthy()
    change_the_password(server, POSTGRESQL)
    server.check(
        "jobguard status --endpoints postgres://shop:PASSWORD@127.0.0.1/shop", "authentication failed"
    )

    back_up, *steps = blocks(section(POSTGRESQL, "Back up and restore"), "console")
    server.follow(back_up)
    server.stand_ins["$DATABASE_URL"] = "$(grep -oE 'postgres://[^\"]+' /etc/jobguard/app/settings.toml)"
    restore(server, steps, "backup.dump")

    switch_off_and_on_again(server)
    server.recipe(DAY_TWO, "Switch off")
    server.recipe(DAY_TWO, "Uninstall jobguard")
    server.recipe(POSTGRESQL, "Remove the store")
    assert "jobguard" not in server.run(r"sudo -u postgres psql shop -c '\dn'")
    assert_removed(server)


def test_a_move_from_postgresql_to_our_own_store_and_back(server: Server) -> None:
    go_to_production(server, postgresql=True)
    server.run("jobguard schedules pause report --reason 'kept by both stores'")
    move(server, POSTGRESQL, "Move to the built-in store", "jobguard-store.service")
    move(server, OWN_STORE, "Move to PostgreSQL", "postgresql.service")
    server.run("! systemctl is-active jobguard-store")


# --- the steps ------------------------------------------------------------------------------------


def go_to_production(server: Server, *, postgresql: bool = False) -> None:
    production = section("django.md", "Switch your services over")
    # This project has no driver for PostgreSQL.
    extras = "postgres,notify" if postgresql else "notify"
    server.run(server.filled_in(f'sudo -u proj .venv/bin/pip install "/path/to/jobguard[{extras}]"'))
    if postgresql:
        create = "CREATE ROLE shop LOGIN PASSWORD 'PASSWORD'; CREATE DATABASE shop OWNER shop"
        server.run(f'echo "{create}" | sudo -u postgres psql')
        production = production.replace("After=jobguard-store", "After=postgresql")
        server.recipe("django.md", "With PostgreSQL")
    else:
        server.recipe("django.md", "With the built-in store")
        server.run("mv /etc/jobguard/admin /root")  # where the recipes have it copied to
    server.append("/etc/jobguard/app/settings.toml", server.filled_in(*blocks(production, "toml")))
    server.append("/root/override", server.filled_in(*blocks(production, "ini")))
    for service in ("shop-worker", "shop-beat"):  # systemctl edit wants a terminal, which `script` gives it
        server.run(f"SYSTEMD_EDITOR='cp /root/override' script -qec 'systemctl edit {service}' /dev/null")
    server.follow(*blocks(production, "console"))
    server.check(".venv/bin/jobguard notify test --config-dir /etc/jobguard/app", "accepted")
    server.wait_until(server.subjects, "the test mail arrived")
    calls = server.path("/var/log/nginx/access.log")
    server.wait_until(lambda: "GET /ping/jobs" in calls.read_text(), "the heartbeat was called")

    web_ui = section("django.md", "The web UI behind Django's login")
    server.append("/etc/jobguard/web.env", *blocks(web_ui, "ini"))
    server.follow(*blocks(web_ui, "console"))
    ask = "import urllib.request as r; print('HTTP', r.urlopen('http://127.0.0.1:8001/readyz').status)"
    server.check(f'python3 -c "{ask}" 2>&1 | tail -n 1', "HTTP 200")
    server.recipe("django.md", "Before each recipe")
    server.check("jobguard doctor", "pass  heartbeat", "pass  notify", "0 failed")
    server.assert_healthy()


def reboot_during_a_job(server: Server) -> None:
    server.run("jobguard schedules trigger report --reason 'to be running at a reboot'")
    server.wait_until(lambda: "report-began" in (job for job, *_ in server.ledger()), "the report began")
    server.run("touch /run/rebooting")
    server.reboot()
    assert [job for job, *_ in server.ledger() if "report" in job] == ["report-began", "report-ended"]
    server.assert_healthy()
    (run,) = json.loads(server.run("jobguard runs list --job report -o json"))["items"]
    assert run["verdict"] == "ran"


def boot_with_a_certificate_that_the_node_cannot_read(server: Server) -> None:
    recipe = section(OWN_STORE, "Renew certificates")
    server.run("chown root /etc/jobguard/node/node.pem")
    assert shows(server.run("jobguard status || test $? = 1"), ["node.pem cannot be read"])
    server.wait_for_a_mail("A certificate of node cannot be used")

    server.reboot()
    server.wait_for_a_mail("cannot use the store")
    server.run("jobguard status && exit 1 || test $? = 6")
    restarts = "systemctl show jobguard-store --property NRestarts --value"
    server.wait_until(lambda: int(server.run(restarts)) > 10, "systemd kept trying")
    server.follow(blocks(recipe, "console")[-1])  # which starts no service
    server.assert_healthy()


def change_the_password(server: Server, page: str) -> None:
    server.recipe(page, "Change a password")
    server.assert_healthy()
    assert "authentication failed" not in server.attempt("journalctl --no-pager").stdout


def restore(server: Server, steps: list[str], placeholder: str) -> None:
    """Restore the backup in /root, after a run that it does not know."""
    (backup,) = server.path("/root").glob(f"*{Path(placeholder).suffix}")
    server.stand_ins[f"/path/to/{placeholder}"] = f"/root/{backup.name}"
    server.wait_for_a_run("invoices")
    server.follow(*steps)
    server.wait_for_a_mail("The store was restored")
    server.assert_healthy()


def move(server: Server, page: str, heading: str, unit: str) -> None:
    server.recipe(page, heading)
    server.assert_healthy()
    assert unit in server.run("systemctl show shop-worker --property After")
    assert "kept by both stores" in server.run("jobguard schedules list -o json | grep kept")


def switch_off_and_on_again(server: Server) -> None:
    server.recipe(DAY_TWO, "Switch off")
    server.wait_for_a_run("invoices", by="celery")
    server.check("jobguard status", "No beat leads")
    assert not any("No beat leads" in subject for subject in server.subjects())
    server.recipe(DAY_TWO, "Switch on again")
    server.wait_for_a_run("invoices")
    server.assert_healthy()


def assert_removed(server: Server) -> None:
    server.reboot()
    server.wait_for_a_run("digest", by="celery")
    server.assert_no_run_was_repeated()
    assert server.run("find /etc /opt /srv /var/lib -iname '*jobguard*'") == ""
    assert server.run("systemctl list-units --all --no-legend 'jobguard*'") == ""
