"""The four steps of docs/postgresql.md take examples/django from its database to a real alarm.

The test stands in for pip and systemd. The role owns its database, and has no other rights.
"""

import re
import shutil
import tomllib
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from tests.harness.mailbox import mailbox
from tests.harness.pages import Shell, blocks, steps
from tests.harness.postgres import PASSWORD, Postgres
from tests.harness.redis_broker import running as redis
from tests.harness.stores import eventually
from tests.manual.first_switch import run_former_beat, see_the_doctor

ROOT = Path(__file__).resolve().parents[2]
SET_UP = (ROOT / "docs" / "postgresql.md").read_text().partition("## Set it up\n")[2].partition("\n## ")[0]
SERVICES = {"shop-worker": "celery -A shop worker -c 1", "shop-beat": "celery -A shop beat"}
SPECIAL_RIGHTS = "SELECT rolsuper, rolcreatedb, rolcreaterole FROM pg_roles WHERE rolname = current_user"


def test_it_takes_at_most_four_commands_or_edits() -> None:
    commands, edits = steps("".join(blocks(SET_UP, "console"))), blocks(SET_UP, r"(?!console)\w+")
    assert len(commands) + len(edits) <= 4
    assert [command for command, *_ in commands if re.search("[;&|]", command)] == []


def follow(page: str, shell: Shell, variables: Path) -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for kind, block in re.findall(r"^```(\w+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        if kind == "ini":
            variables.write_text(variables.read_text() + block)
            continue
        ((command, *lines),) = steps(block)
        match command.split():
            case ["pip", "install", package]:
                assert {*re.split(r"[][,]", package)[1:-1]} <= {*extras}
            case ["systemctl", "restart", *services]:
                for name in services:
                    shell.run(f"env $(cat {variables}) {SERVICES[name]} > {name}.log 2>&1 &")
            case _:
                repeat_until(shell, command, "\n".join([*lines, ""]))


def repeat_until(shell: Shell, command: str, output: str) -> None:
    eventually(lambda: shell.run(command) == (0, output), 240, f"`{command}` prints {output!r}")


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_steps_lead_to_a_guarded_run_and_an_alarm(own_server: Postgres, tmp_path: Path) -> None:
    name, project, variables = own_server.new_database("guarded"), tmp_path / "shop", tmp_path / "shop.env"
    ours = f"guarded:{PASSWORD}@127.0.0.1:{own_server.port}/{name}"
    django = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": "guarded"}
    django |= {"PASSWORD": PASSWORD, "HOST": "127.0.0.1", "PORT": str(own_server.port)}
    shutil.copytree(ROOT / "examples" / "django", project)
    with (project / "shop" / "settings.py").open("a") as settings:
        settings.write(f"DATABASES = {{'default': {django}}}\n")
    with (
        redis(tmp_path / "redis") as broker,
        mailbox() as mail,
        psycopg.connect(f"postgres://{ours}", autocommit=True) as database,
        closing(Shell(project)) as shell,
    ):
        assert database.execute(SPECIAL_RIGHTS).fetchone() == (False, False, False)
        assert shell.says("python manage.py migrate", ["Applying shop.0002"])
        variables.write_text(f"REDIS_URL={broker.url}\nDATABASE_URL=postgres://{ours}\n")
        celery = f"env $(cat {variables}) celery -A shop"
        run_former_beat(shell, celery)
        page = SET_UP.replace("relay.example.org:25", f"127.0.0.1:{mail.port}")
        follow(page.replace("/etc/shop.env", str(variables)), shell, variables)
        assert mail.mails, "the test alarm"

        runs = f"env $(cat {variables}) jobguard runs list"
        eventually(lambda: shell.says(runs, ["Ran on celery@"]), 240, "a guarded run")
        see_the_doctor(shell, celery)
        database.execute("DROP TABLE shop_sent")
        cause = 'relation "shop_sent" does not exist'
        eventually(lambda: any(cause in each.get_content() for each in mail.mails), 240, "the alarm")
        code, status = shell.run(f"env $(cat {variables}) jobguard status")
        assert code == 1
        assert cause in status
