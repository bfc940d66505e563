"""The command `jobguard demo`: run the whole system on this machine, and kill its parts if asked to.

Invariant: no process is left behind.
"""

import secrets
import shutil
import sys
import tempfile
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import click

from jobguard.client import Client
from jobguard.config import Config
from jobguard.demo.broker import has_broker
from jobguard.demo.outbox import FIRST_SENDER
from jobguard.demo.processes import DemoError, DemoSystem, stopped_at_the_end
from jobguard.demo.report import LiveReport, Say, printer
from jobguard.demo.scenario import JOB, Scenario, table
from jobguard.demo.stuck_lock import release_a_stuck_lock
from jobguard.demo.supervisor import Supervisor
from jobguard.system.extras import install_command


@click.command()
@click.option(
    "--exit",
    "kill",
    is_flag=True,
    help="Kill parts, print what happened, and exit 0 if no run was duplicated.",
)
@click.option("--broker", metavar="URL", help="A Redis or RabbitMQ to use instead of starting a broker.")
@click.option("--keep", is_flag=True, help="Keep the logs and databases even if the demo succeeds.")
def demo(kill: bool, broker: str | None, keep: bool) -> None:
    """Watch a scheduled job run once while its workers, beats and stores are killed.

    Starts three store nodes, two beats, two prefork workers, the web UI and a broker on free ports of this
    machine. Every ten seconds a digest is due, which slowly sends e-mails into a database. Another job fans
    out into subtasks, and a stuck lock is released by REST. Kill whatever you like. Ctrl-C stops everything.

    With --exit, the command delivers a message twice, and then does the killing itself. It kills the worker
    that runs the digest, the leading beat, and the store's leader.

    \b
    Examples:
      jobguard demo
      jobguard demo --exit
      jobguard demo --broker redis://127.0.0.1:6379/9
    """
    # Only the demo's other processes import these, and they would end with a traceback in their logs.
    packages = ("uvicorn", "gunicorn", *(() if broker else ("redis",)))
    if not all(map(find_spec, packages)) or not (broker or has_broker()):
        raise click.ClickException(f"jobguard demo needs: {install_command('demo')}")
    folder = Path(tempfile.mkdtemp(prefix="jobguard-demo-"))
    token = secrets.token_urlsafe(18)
    say = printer()
    system = DemoSystem(folder=folder, broker=broker, web_token=token)
    failed = True
    try:
        with stopped_at_the_end(system.processes):
            failed = not run(system, say, kill)
    except KeyboardInterrupt:
        failed = kill
        say("stopped")
    except DemoError as error:
        raise click.ClickException(f"the demo was aborted: {error}\nIts logs are in {folder}") from error
    finally:
        if failed or keep:
            click.echo(f"Logs and databases are kept in {folder}", err=True)
        else:
            shutil.rmtree(folder, ignore_errors=True)
    if failed:
        raise SystemExit(1)


def run(system: DemoSystem, say: Say, kill: bool) -> bool:
    """Start the system and say what happens.

    With `kill`, also kill parts of it, and return False if a run did not go as it should.
    """
    for line in system.start():
        say(line)
    with Client(list(system.endpoints.values()), namespace="demo") as client:
        with closing(Config(JOB, client=client)) as config:
            config["sender"] = FIRST_SENDER
        live = LiveReport(client, system, say)
        try:
            say(f"web UI: {system.web_url}   token: {system.web_token}")
            if kill:
                result = Scenario(system, client, say).play()
                click.echo("\n" + table(result) + "\n")
                return not result.faults
            say("first, a lock is stuck, and an operator releases it by REST")
            release_a_stuck_lock(system, client, say)
            hint = " ".join(f"{name}={value}" for name, value in system.client_environment.items())
            say(f"try in another shell: {hint} {Path(sys.argv[0]).absolute()} runs list")
            say(f"kill -9 whatever you like: {system.pids}")
            say("Ctrl-C here stops everything")
            Supervisor(system, client, say).run()
        finally:
            live.close()
    return True
