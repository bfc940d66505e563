"""The examples, as their README says to start them; and the code blocks of the README and of docs/."""

import contextlib
import os
import re
import shlex
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

import click
import pytest
from celery import Celery, _state
from sqlalchemy import create_engine, text

import jobguard
from jobguard import schedules
from jobguard.celery.commands import jobguard as of_an_app
from jobguard.cli import main
from jobguard.fencing.sqlalchemy import create_guards, fence
from jobguard.jobs.policy import policy_of
from jobguard.runs.keys import Occurrence
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Done, Verdict
from jobguard.settings import Settings
from jobguard.testing import fake_run
from tests.celery.example_processes import running
from tests.harness import forked
from tests.harness.celery_command import CELERY
from tests.harness.workers import Bench, until
from tests.manual.ten_servers import PROGRAMS as TEN_SERVERS

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text()
PAGES = [ROOT / "README.md", ROOT / "store/README.md", *sorted((ROOT / "docs").glob("*.md"))]
# These pages' programs need processes of their own, or other libraries.
WHOLE_PROGRAMS = ("other-schedulers.md", "tutorial.md", "containers.md", "web-ui.md")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("example", "name", "table"),
    [pytest.param("plain", "proj", "outbox", marks=pytest.mark.release), ("django", "shop", "shop_sent")],
)
def test_an_example(bench: Bench, example: str, name: str, table: str) -> None:
    """Two beats and two workers: one row for each run, and none for a repeat."""
    folder, outbox = ROOT / "examples" / example, bench.directory / "outbox.db"
    environment = {
        **os.environ,
        "REDIS_URL": bench.broker,
        "JOBGUARD_ENDPOINTS": bench.store.url,
        "JOBGUARD_NAMESPACE": bench.namespace,
        "OUTBOX": str(outbox),
        "TMPDIR": str(bench.directory),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    if example == "django":
        environment["JOBGUARD_ENABLED"] = "1"
        subprocess.run(
            [sys.executable, "manage.py", "migrate", "-v", "0"], cwd=folder, env=environment, check=True
        )

    def rows() -> int:
        with contextlib.closing(sqlite3.connect(outbox)) as database:
            return int(database.execute(f"select count(*) from {table}").fetchone()[0])

    beat = [*CELERY, "-A", name, "beat", "--pidfile="]
    worker = [*CELERY, "-A", name, "worker", "-c", "1", "-n"]
    with running(folder, environment, beat, beat, [*worker, "w1@x"], [*worker, "w2@x"]):
        until(lambda: bench.client.get(bench.keys.schedule("digest")), "a beat leads")
        _ask(name, folder, environment, "schedules", "trigger", "digest", "--reason", "not to wait")
        until(lambda: _ran(bench), "an occurrence ran")
        seen = _ask(name, folder, environment, "runs", "list", "-o", "json")

        _ask(name, folder, environment, "runs", "again", "digest", _ran(bench)[0].stamp, "--reason", "unsure")
        until(lambda: any(run != run.original for run in _ran(bench)), "the repeat ran")
        # Between a row and its verdict, there is one more row.
        until(lambda: rows() == len({run.original for run in _ran(bench)}), "a row for each run")
    assert '"verdict": "ran"' in seen

    before = rows()
    module = "shop.tasks" if example == "django" else "proj"
    program = f"import {name}; from {module} import send_digest; send_digest()"
    python = ["manage.py", "shell"] if example == "django" else []
    switched_off = environment | {"JOBGUARD_ENABLED": "0"}
    subprocess.run([sys.executable, *python, "-c", program], cwd=folder, env=switched_off, check=True)
    assert rows() == before + 1


def _ask(name: str, folder: Path, environment: dict[str, str], *words: str) -> str:
    command = [*CELERY, "-A", name, "jobguard", *words]
    return forked.run(command, cwd=folder, env=environment, check=True).stdout


def _ran(bench: Bench) -> list[Occurrence]:
    found = (decode(kv.value, Done) for kv in bench.client.prefix(bench.keys.prefix("done")).kvs)
    return [done.occurrence for done in found if done.verdict is Verdict.RAN]


# --- the README and docs/ -------------------------------------------------------------------------


def blocks(page: Path, kind: str) -> list[str]:
    return re.findall(rf"^```{kind}\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)


def commands() -> Iterator[str]:
    """Each call of our command in a block for a shell, on one line; and those of `make up`."""
    for page in PAGES:
        for block in blocks(page, "console"):
            lines = block.replace("\\\n", " ").splitlines()
            yield from (line for line in lines if re.match(r"\$ (jobguard|celery -A proj jobguard) ", line))
    stores = re.findall(r"\.venv/bin/(jobguard .*)", (ROOT / "Procfile").read_text())
    yield from (f"$ {line}" for line in stores)


class CtrlC(BaseException):
    """Ends an example that would run forever."""


def stop_with_ctrl_c() -> None:
    raise CtrlC


def test_what_the_pages_show_in_python_runs(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One block after the other, as a reader would write them; addresses are those of the test's store."""
    # Otherwise the apps of later tests would get the pages' shared tasks.
    monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
    monkeypatch.setattr(_state, "_apps", WeakSet())
    # The pages' handler of SIGTERM must not stay in this process.
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setenv("JOBGUARD_TOKEN", "7")  # as `jobguard run` sets them
    monkeypatch.setenv("JOBGUARD_CLUSTER_ID", "1")
    monkeypatch.setenv("JOBGUARD_ENDPOINTS", bench.store.url)
    app = Celery("project", set_as_current=False)
    engine = create_engine(f"sqlite:///{tmp_path / 'outbox.db'}")
    with engine.begin() as tx:
        create_guards(tx)
        tx.execute(text("create table sent (job text)"))
    scope: dict[str, Any] = {
        "app": app,
        "engine": engine,
        "fence": fence,
        "jobguard": jobguard,
        "mark_sent": text("insert into sent values ('digest')"),
        "write": lambda token: written.append(token),
        "write_report": lambda tx: reports.append(tx),
        "import_next_batch": stop_with_ctrl_c,
        "users_after": lambda last: [SimpleNamespace(id=n) for n in (1, 2, 3) if n > (last or 0)],
        "open_pool": lambda address: SimpleNamespace(close=lambda: None),
        "send": lambda user, news_since: None,
    }
    billing = schedules.Definition(task="shop.bill", cron="0 2 * * *")  # whose runs a page lists
    schedules.add(jobguard.client(), "billing", billing, actor=schedules.Actor(by="ann", via="test"))
    written: list[int] = []
    reports: list[object] = []
    chosen = {}
    for page in PAGES:
        if page.name in WHOLE_PROGRAMS:
            continue
        for block in blocks(page, "python"):
            # tests/testing/test_projects.py runs these, each in a process of its own.
            if re.search(r"start_worker\(|def seed\(", block):
                continue
            # The tests of fencing, of subtasks, of the mounts and of `trigger --wait` run such code.
            if re.search(r"fencing\.(django|redis)|send_mail\.delay|create_app\(|wait_for\(", block):
                continue
            if block in TEN_SERVERS:  # which need processes of their own
                continue
            with contextlib.suppress(CtrlC):
                exec(compile(block.replace("http://127.0.0.1:2379", bench.store.url), page, "exec"), scope)
            for name in (in_django := scope.pop("CELERY_JOBGUARD_JOBS", {})):
                policy_of(in_django, name)  # raises for a mistake
        jobs = app.conf.get("jobguard_jobs", {})
        chosen[page.name] = {name: policy_of(jobs, name) for name in jobs}

    assert len(reports) == 1
    assert app.conf.beat_scheduler == "jobguard"
    assert Settings.from_app(app).endpoints == (bench.store.url,)
    assert chosen["policies.md"]["nightly-digest"].on_lost == 1
    assert app.steps["worker"]
    (token,) = written
    assert token > 0
    with fake_run("digest") as run:
        for task in list(app.tasks.values()):
            if task.__name__ == "send_digest":
                assert task.apply().get() is None
        scope["test_digest"](run)
        with pytest.raises(jobguard.LockLost):
            run.check()
    with fake_run("newsletter") as run:
        run.given(last_checkpoint=1)
        scope["send_newsletter"].apply().get()
        assert run.checkpoints == [2, 3]
    with engine.begin() as tx:
        assert tx.execute(text("select count(*) from sent")).scalar() == 2
    engine.dispose()
    assert scope["database"].value.host == "db1"
    scope["database"].close()
    scope["client"].close()


@pytest.mark.parametrize("line", list(commands()))
def test_the_commands_that_the_pages_show_are_understood(line: str, tmp_path: Path) -> None:
    """Each is parsed, option by option, and not carried out."""
    line = re.sub(r"\$\(date [^)]*\)", "today", line)  # one word, as in a shell
    words = shlex.split(re.split(r" \|| 2?>", line.removeprefix("$ "))[0], comments=True)
    files = ("/backups/", "/path/to/backup", "production.json")
    words = [__file__ if word.startswith(files) else word for word in words]  # one that is there
    for file in ("store.toml", "settings.toml"):
        (tmp_path / file).touch()
    config_folder = re.compile(r"cluster/.*|/etc/jobguard/(app|node)|/root/admin")
    words = [str(tmp_path) if config_folder.fullmatch(word) else word for word in words]
    command: click.Command = of_an_app if words[0] == "celery" else main
    words = words[4 if words[0] == "celery" else 1 :]
    context = click.Context(command, obj=SimpleNamespace(app=None))
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        found = command.get_command(context, words[0])
        assert found is not None, words
        command, words = found, words[1:]
        context = click.Context(command, parent=context)
    command.make_context(command.name, words, parent=context.parent).close()
