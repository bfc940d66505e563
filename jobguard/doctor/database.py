"""Check a store in PostgreSQL: the server, the rights of jobguard's role, and the room for connections."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from jobguard import observe
from jobguard.client import Client
from jobguard.doctor.findings import Finding, failed, passed, run_check, warned
from jobguard.errors import Unavailable
from jobguard.inputs.urls import ignored_schema
from jobguard.observe.facts.locks import leading_beat
from jobguard.observe.reader import Reader
from jobguard.postgres.facts import SERVER_PATH, Server
from jobguard.postgres.schema import APPLY
from jobguard.runs.host_runs import OnceJob
from jobguard.runs.records.worker import Worker

_FIX_DATABASE = (
    "start the database, or correct its URL in jobguard_endpoints. If it has too many connections, raise "
    "max_connections or the CONNECTION LIMIT of the role, or use PgBouncer"
)

_FIX_SCHEMA = (
    "if other environments use this database, give each of them its own JOBGUARD_NAMESPACE. A new namespace "
    "begins without records. If none does, remove the schema from jobguard's URL"
)

_FIX_ALEMBIC = (
    "pass this to context.configure in Alembic's env.py: "
    'include_name=lambda name, kind, parents: (kind, name) != ("schema", "jobguard")'
)

_AS_ADMIN = "have an administrator run:"


def check_database(client: Client, timeout_s: float) -> Iterator[Finding]:
    """Check the database. If it does not answer, that is the only finding."""
    try:
        answer = client.endpoints.page(SERVER_PATH, timeout_s)
        server = msgspec.json.decode(answer.body, type=Server)
    except Unavailable as error:
        yield failed("endpoints", f"the database does not answer: {error}", _FIX_DATABASE)
        return
    yield passed("endpoints", "the database answers")
    if text := ignored_schema(client.urls[0], client.namespace):
        yield warned("endpoints", text, _FIX_SCHEMA)
    findings = list(_obstacles(server)) or list(
        run_check("database", lambda: [passed("database", observe.cluster(client).summary)])
    )
    yield from findings
    yield from _check_durability(server)
    yield from _check_alembic(server)
    if all(finding.status == "pass" for finding in findings):
        yield from run_check("connections", lambda: [_check_connections(client, server)])


def _obstacles(server: Server) -> Iterator[Finding]:
    """Yield the reasons why jobguard cannot use this database at all."""
    role = server.role
    if server.is_standby:
        fix = "put the primary server's URL in jobguard_endpoints"
        yield failed("database", "the URL leads to a read-only replica", fix)
    elif server.is_read_only:
        fix = f"ALTER ROLE {role} IN DATABASE {server.database} SET default_transaction_read_only = off"
        fix = f"make room, if a full disk has made the database read-only. Otherwise {_AS_ADMIN} {fix}"
        yield failed("database", f"all transactions of the role {role} are read-only", fix)
    elif server.lacks_standby:
        fix = "ALTER SYSTEM SET synchronous_standby_names = ''; SELECT pg_reload_conf()"
        fix = f"start that standby. To continue without it, and risk lost writes, {_AS_ADMIN} {fix}"
        yield failed("database", "commits wait for a synchronous standby, which does not answer", fix)
    # The logins share a role. A grant to this login would not help the next one.
    if not server.has_rights and server.shared_role:
        text = f"the schema jobguard belongs to the login {server.owner}, and not to {server.shared_role}"
        fix = f"REASSIGN OWNED BY {server.owner} TO {server.shared_role}"
        yield failed("rights", text, f"to pass on all that this login owns, {_AS_ADMIN} {fix}")
    elif not server.has_rights and server.has_schema:
        objects = ("SCHEMA", "ALL TABLES IN SCHEMA", "ALL FUNCTIONS IN SCHEMA")
        fix = "; ".join(f"GRANT ALL ON {kind} jobguard TO {role}" for kind in objects)
        yield failed(
            "rights", f"the role {role} lacks privileges on the schema jobguard", f"{_AS_ADMIN} {fix}"
        )
    elif not server.has_rights:
        fix = f"CREATE SCHEMA jobguard AUTHORIZATION {role}"
        yield failed("rights", f"the role {role} may not create the schema jobguard", f"{_AS_ADMIN} {fix}")
    elif server.upgrader:
        text = f"the schema jobguard is older than this program, and the role {role} may not upgrade it"
        yield failed("rights", text, f"as the role {server.upgrader}, run {APPLY}")


def _check_durability(server: Server) -> Iterator[Finding]:
    if not server.synchronous_commit:
        yield warned(
            "durability",
            "synchronous_commit = off, so a crash may lose the last commits of your tasks. jobguard turns it "
            "on for its own",
            f"unless you have chosen that: ALTER ROLE {server.role} SET synchronous_commit = on",
        )
    if not server.fsync:
        text = "fsync = off, so after a power failure runs may start twice"
        yield warned("durability", text, "set fsync = on in postgresql.conf")


def _check_alembic(server: Server) -> Iterator[Finding]:
    """Warn if Alembic would drop our tables. Go by the project's env.py, or else by the database."""
    scripts = list(_alembic_scripts())
    unfiltered = [script for script in scripts if not re.search("jobguard|['\"]schema['\"]", script)]
    # Flask-Migrate's env.py passes on options that are set elsewhere.
    is_unknown = not scripts or any("**" in script for script in unfiltered)
    if any(re.search(r"include_schemas\W+True", script) for script in unfiltered) or (
        server.has_alembic_and_schemas and is_unknown
    ):
        text = (
            "with include_schemas=True and no filter, Alembic writes migrations that drop jobguard's tables"
        )
        yield warned("alembic", text, _FIX_ALEMBIC)


def _alembic_scripts() -> Iterator[str]:
    """Yield the text of each env.py of Alembic, up to two folders below the working directory."""
    for folders in ("*", "*/*"):
        # The working directory may be any folder, with files that this user cannot read.
        with suppress(OSError):
            for path in Path().glob(str(Path(folders, "env.py"))):
                if "context.configure(" in (text := path.read_text(errors="replace")):
                    yield text


def _scheduler_connections(client: Client, server: Server, explained: int) -> int:
    """Count the connections of APScheduler's processes, which the store does not list."""
    if server.is_pooled or not any(job.attended for job in Reader(client).records("once", OnceJob)):
        return 0
    return max(server.present_connections - explained, 0)


def _check_connections(client: Client, server: Server) -> Finding:
    """Compare what the database has left with one connection for each process that may use it."""
    beat = leading_beat(observe.leaders(client).items)
    workers = Reader(client).records("workers", Worker)
    pools = [worker.concurrency * (worker.pool == "prefork") for worker in workers]
    at_rest = (beat.candidates if beat else 0) + len(pools) + 1
    schedulers = _scheduler_connections(client, server, at_rest)
    needed = at_rest + sum(pools) + schedulers
    text = f"when all workers are busy, jobguard needs {needed}, with "
    if schedulers:
        text += f"{schedulers} for APScheduler's and other processes, and "
    text += "one for a command or the web UI"
    if server.is_pooled:
        return passed("connections", f"a pooler shares the server's connections, and hides its limit; {text}")
    text = f"the database has {server.connections} connections left for jobguard; {text}"
    if server.connections >= needed:
        return passed("connections", text)
    fix = f"{server.limited_by} {server.limit + needed - server.connections}"
    return warned("connections", text, f"lower the workers' concurrency, use PgBouncer, or {_AS_ADMIN} {fix}")
