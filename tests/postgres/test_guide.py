"""The steps of docs/your-project.md take examples/django from its database to a real alarm.

The test stands in for pip. The role owns its database, and has no other rights.
"""

import shutil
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
from tests.manual.your_project import WITH_POSTGRESQL, follow

ROOT = Path(__file__).resolve().parents[2]
SPECIAL_RIGHTS = "SELECT rolsuper, rolcreatedb, rolcreaterole FROM pg_roles WHERE rolname = current_user"


def test_it_takes_three_variables_and_no_new_service() -> None:
    assert len("".join(blocks(WITH_POSTGRESQL, "ini")).splitlines()) == 3
    commands = [command for command, *_ in steps("".join(blocks(WITH_POSTGRESQL, "console")))]
    assert [command.split()[3] for command in commands if command.endswith("&")] == ["worker", "beat"]


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_steps_lead_to_a_guarded_run_and_an_alarm(own_server: Postgres, tmp_path: Path) -> None:
    name, project = own_server.new_database("guarded"), tmp_path / "shop"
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
        shell.run(f"export REDIS_URL={broker.url} DATABASE_URL=postgres://{ours}")
        celery = "celery -A shop"
        run_former_beat(shell, celery)
        page = WITH_POSTGRESQL.replace("relay.example.org:25", f"127.0.0.1:{mail.port}")
        follow(page, shell, project, installs=False)
        assert mail.mails, "the test alarm"

        runs = "jobguard runs list"
        eventually(lambda: shell.says(runs, ["Ran on celery@"]), 240, "a guarded run")
        see_the_doctor(shell, celery)
        database.execute("DROP TABLE shop_sent")
        cause = 'relation "shop_sent" does not exist'
        eventually(lambda: any(cause in each.get_content() for each in mail.mails), 240, "the alarm")
        code, status = shell.run("jobguard status")
        assert code == 1
        assert cause in status
