"""Who may import whom, and a map that is true. Read from the source, not from what happens to be loaded."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

import jobguard
from jobguard.cli import COMMANDS, quick_start
from tests.harness.source_tree import MODULES, ROOT, SOURCES, within
from tests.released import surface

OURS = set(SOURCES)

# A part imports only parts of lines below its own. A module belongs to the longest name that fits it.
LAYERS = """
jobguard._pytest_plugin
jobguard.demo jobguard.testing jobguard.apscheduler jobguard.django
jobguard.celery.commands
jobguard.doctor
jobguard.celery.old_schedules jobguard.celery.spawned
jobguard.celery.install
jobguard.celery.kept_scheduler jobguard.celery.stock_beat
jobguard.celery.beat
jobguard.celery.worker
jobguard.celery.task
jobguard.celery
jobguard.cli
jobguard.doctor.store
jobguard.doctor.database
jobguard.doctor.findings
jobguard.alarms jobguard.schedules jobguard.provision
jobguard.operate
jobguard.observe
jobguard.config
jobguard.client
jobguard.typed_config
jobguard.live_config.config_mirror
jobguard.mirror
jobguard.live_config
jobguard.election jobguard.once jobguard.semaphore
jobguard.hosts
jobguard.lock jobguard.history
jobguard.locking jobguard.body
jobguard.watch jobguard.session jobguard.settings
jobguard.runs
jobguard.jobs jobguard.fencing
jobguard.etcd
jobguard.postgres
jobguard.etcd.http
jobguard.etcd.wire jobguard.etcd.tls
jobguard.system jobguard.inputs
jobguard.errors

jobguard_store.grpc
jobguard_store.__main__ jobguard_store.in_memory
jobguard_store.api
jobguard_store.node
jobguard_store.backup
jobguard_store.snapshots
jobguard_store.serving
jobguard_store.cluster
jobguard_store.config
jobguard_store.tls
jobguard_store.addresses
jobguard_store.storage
jobguard_store.counters
jobguard_store.machine jobguard_store.raft
jobguard_store.errors

jobguard_webui.command jobguard_webui.in_a_site
jobguard_webui.app
jobguard_webui.pages jobguard_webui.api
jobguard_webui

jobguard_migrations
"""

# What a part must not import: (part, forbidden names, except in these modules).
CLOCKS_AND_IO = {"asyncio", "time", "random", "socket", "sqlite3", "sqlalchemy", "threading", "os", "logging"}
DOCTOR_OF_APPS = {
    "jobguard.doctor.celery_app",
    "jobguard.doctor.broker",
    "jobguard.doctor.schedulers",
    "jobguard.doctor.schedule_mistakes",
}
FORBIDDEN: list[tuple[str, set[str], set[str]]] = [
    (
        "jobguard",
        OURS - {"jobguard"} | {"flask", "werkzeug"},
        {"jobguard.django.web_ui", "jobguard.testing.store"},
    ),
    (
        "jobguard",
        {"sqlalchemy"},
        {"jobguard.fencing.sqlalchemy", "jobguard.body.commits", "jobguard.demo"},
    ),
    (
        "jobguard",
        {"cryptography", "bcrypt"},
        {"jobguard.provision.certificates", "jobguard.provision.folders"},
    ),
    ("jobguard", {"psycopg", "psycopg2"}, {"jobguard.postgres.drivers"}),
    ("jobguard", {"apscheduler"}, {"jobguard.apscheduler"}),
    (
        "jobguard",
        {"django"},
        {"jobguard.django", "jobguard.fencing.django", "jobguard.celery", *DOCTOR_OF_APPS},
    ),
    (
        "jobguard",
        {"celery", "kombu", "billiard"},
        {"jobguard.celery", "jobguard.demo", "jobguard.django.project", *DOCTOR_OF_APPS},
    ),
    ("jobguard.demo", {"jobguard.demo.app"}, set()),  # users' workers load that app by its name
    ("jobguard.jobs", CLOCKS_AND_IO | {"urllib3"}, set()),
    ("jobguard", {"apprise"}, {"jobguard.alarms.services"}),
    ("jobguard.runs", CLOCKS_AND_IO | {"urllib3"}, set()),
    ("jobguard.hosts.crontab", CLOCKS_AND_IO | {"urllib3"}, set()),
    ("jobguard.inputs.masking", CLOCKS_AND_IO | {"urllib3"}, set()),
    ("jobguard.celery.task.messages.message_fate", CLOCKS_AND_IO | {"celery", "jobguard.client"}, set()),
    ("jobguard.etcd.wire", {"urllib3"}, set()),  # as all that the store takes from the library
    ("jobguard.etcd.tls", {"urllib3"}, set()),
    ("jobguard_store", {"jobguard_webui", "celery", "flask", "urllib3"}, set()),
    ("jobguard_store", {"grpc"}, {"jobguard_store.grpc"}),  # it has a process of its own
    # The event loop's clock never jumps, and the wall's does. Durations for people need a finer one.
    (
        "jobguard_store",
        {"time", "datetime"},
        {"jobguard_store.counters", "jobguard_store.backup.schedule", "jobguard_store.api.common_headers"},
    ),
    ("jobguard_store.raft", CLOCKS_AND_IO | {"msgspec", "secrets", "uuid", "uvicorn"}, set()),
    ("jobguard_store.machine", CLOCKS_AND_IO | {"secrets", "uuid", "uvicorn", "jobguard"}, set()),
    ("jobguard_store.storage", {"asyncio", "uvicorn", "jobguard"}, set()),
    ("jobguard_store.api", {"sqlalchemy", "jobguard_store.raft", "jobguard_store.storage"}, set()),
    ("jobguard_webui", {"jobguard_store", "jobguard_migrations", "sqlalchemy"}, set()),
    ("jobguard_migrations", OURS - {"jobguard_migrations"}, set()),
]
SHARED_WITH_THE_STORE = (
    "jobguard.etcd.wire",
    "jobguard.etcd.tls",
    "jobguard.inputs.variables",
    "jobguard.inputs.config_dir",
    "jobguard.inputs.secret_files",
    "jobguard.inputs.urls",
)


@cache
def imports(module: str) -> set[tuple[str, int]]:
    """Return what a module imports, with the lines: at import time, inside a function, or for types alone."""
    return set(_imports(MODULES[module]))


def _imports(path: Path) -> Iterator[tuple[str, int]]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"{path}:{node.lineno} has a relative import: write the whole name"
            for alias in node.names:
                name = f"{node.module}.{alias.name}"
                yield name if name in MODULES else str(node.module), node.lineno


@pytest.mark.covers("R23", "S4")
def test_nothing_imports_what_it_must_not_know() -> None:
    wrong = [
        f"{MODULES[module].relative_to(ROOT)}:{line} imports {imported}"
        for part, forbidden, exempt in FORBIDDEN
        for module in MODULES
        if within(module, part) and not any(within(module, each) for each in exempt)
        for imported, line in imports(module)
        if any(within(imported, each) for each in forbidden)
    ]
    assert not wrong, "\n".join(wrong)


def test_imports_point_down() -> None:
    height = {part: -row for row, line in enumerate(LAYERS.splitlines()) for part in line.split()}

    def part_of(module: str) -> str:
        fitting = [part for part in height if within(module, part)]
        assert fitting, f"{module} has no layer: give it one in LAYERS"
        return max(fitting, key=len)

    wrong = [
        f"{MODULES[module].relative_to(ROOT)}:{line} imports {imported}"
        for module in MODULES
        if module not in OURS
        for imported, line in imports(module)
        if imported in MODULES and imported not in OURS and imported.split(".")[0] == module.split(".")[0]
        if part_of(module) != part_of(imported) and height[part_of(module)] <= height[part_of(imported)]
    ]
    assert not wrong, "\n".join(wrong)


def test_no_module_needs_itself() -> None:
    needs = {
        module: {name for name, _ in imports(module) if name in MODULES and name != module}
        for module in MODULES
    }
    try:
        TopologicalSorter(needs).prepare()
    except CycleError as error:
        pytest.fail("a circle of imports: " + " <- ".join(error.args[1]))


def test_the_store_shares_only_messages_certificates_and_names_with_the_library() -> None:
    shared = {name for module in MODULES if within(module, "jobguard_store") for name, _ in imports(module)}
    assert {name for name in shared if within(name, "jobguard")} <= set(SHARED_WITH_THE_STORE)


def test_folders_that_are_no_packages_stay_so() -> None:
    """`alembic/__init__.py` would hide the library; `store` would clash with a user's own code."""
    for folder in ("alembic", "store", "webui"):
        assert not (ROOT / folder / "__init__.py").exists()


def mapped_folders(page: str) -> Iterator[str]:
    _, map_, _ = (ROOT / page).read_text().partition("## Folders")[2].split("```", 2)
    above: list[str] = []
    for indent, folder in re.findall(r"^( *)([\w/]+)/ {2,}", map_, re.MULTILINE):
        above[len(indent) // 2 :] = [folder]
        yield "/".join(above)


def test_the_maps_name_every_folder() -> None:
    mapped = {*mapped_folders("ARCHITECTURE.md"), *mapped_folders("store/README.md")}
    there = {path.parent for path in MODULES.values() if path.parent.name not in ("versions", "migrations")}
    assert mapped == {str(folder.relative_to(ROOT)) for folder in there}


@pytest.mark.parametrize(
    ("page", "packages"),
    [
        ("ARCHITECTURE.md", ("jobguard", "jobguard_webui")),
        ("store/README.md", ("jobguard_store",)),
        ("CONTRIBUTING.md", ()),
        ("tests/README.md", ()),
    ],
)
def test_every_path_in_a_page_for_maintainers_exists(page: str, packages: tuple[str, ...]) -> None:
    """A path begins at the root, or in one of the page's packages."""
    named = re.findall(r"`(\w+/[\w/.]*|\w+\.py)`", (ROOT / page).read_text())
    folders = [ROOT, *(SOURCES[each] for each in packages)]
    assert named
    assert [name for name in named if not any((folder / name).exists() for folder in folders)] == []


def test_every_file_that_a_decision_names_exists() -> None:
    """A decision may name a file by the end of its path, and without .py."""
    folders = (*SOURCES.values(), ROOT / "tests", ROOT / "benchmarks", ROOT / "examples", ROOT / "docs")
    paths = [str(path) for folder in folders for path in folder.rglob("*")]
    missing = [
        f"{page.name}: {name}"
        for page in ROOT.glob("docs/decisions/*.md")
        for name in re.findall(r"`(\w+/[\w/.]*|\w+\.py)`", page.read_text())
        if not any(path.endswith((f"/{name.rstrip('/')}", f"/{name}.py")) for path in paths)
    ]
    assert not missing, "\n".join(missing)


def test_no_test_module_is_imported() -> None:
    """A rig that several files need has a module of its own."""
    statement = re.compile(r"^ *(?:from|import) tests\b[^(\n]*(?:\([^)]*)?", re.MULTILINE)
    importers = [
        str(path.relative_to(ROOT))
        for path in ROOT.glob("tests/**/*.py")
        if any(re.search(r"\btest_", found) for found in statement.findall(path.read_text()))
    ]
    assert importers == []


def test_the_top_of_the_package_has_only_public_modules() -> None:
    public = {getattr(jobguard, name).__module__ for name in jobguard.__all__ if name != "client"}
    top = {f"jobguard.{path.stem}" for path in SOURCES["jobguard"].glob("[!_]*.py")}
    assert top <= public | set(surface.MODULES)


def test_every_module_says_what_it_is() -> None:
    silent = [
        str(path.relative_to(ROOT))
        for path in MODULES.values()
        if path.read_text().strip() and not ast.get_docstring(ast.parse(path.read_text()))
    ]
    assert not silent


def test_no_field_has_the_name_of_a_type_that_its_class_needs() -> None:
    """In a class, `date: date` means the field itself, because types are looked up later."""
    for path in MODULES.values():
        for each in ast.walk(ast.parse(path.read_text())):
            if isinstance(each, ast.ClassDef):
                fields = [line for line in each.body if isinstance(line, ast.AnnAssign)]
                names = {ast.unparse(field.target) for field in fields}
                needed = {name for field in fields for name in _names(field.annotation)}
                assert not names & needed, f"{path}: {each.name}"


def test_a_signature_can_be_read_although_its_types_are_imported_only_for_mypy() -> None:
    """Otherwise `inspect.signature` raises NameError, and Celery and FastAPI call it on users' functions."""
    sources = {name: path.read_text() for name, path in MODULES.items()}
    at_risk = {name for name, source in sources.items() if "if TYPE_CHECKING:" in source}
    assert {name for name in at_risk if "from __future__ import annotations" not in sources[name]} == set()


def _names(code: ast.AST) -> set[str]:
    return {each.id for each in ast.walk(code) if isinstance(each, ast.Name)}


def test_every_module_that_a_docstring_or_comment_names_exists() -> None:
    """They name it as `folder.module` or module.py, which a rename may leave behind."""
    folders = {path.parent.name for path in MODULES.values()} - OURS - {"celery"}
    files = [str(path) for path in (*MODULES.values(), *ROOT.glob("tests/**/*.py"))]
    files.append("/manage.py")  # of a user's Django project
    for path in MODULES.values():
        text = path.read_text()
        inside = [each for each in re.findall(r"`(\w+)\.(\w+)", text) if each[0] in folders]
        named = [*re.findall(r"[\w/]+\.py\b", text), *("/".join(each) + ".py" for each in inside)]
        assert [name for name in named if not any(file.endswith(f"/{name}") for file in files)] == [], path


@pytest.mark.slow
@pytest.mark.parametrize("module", ["jobguard", "jobguard.etcd.wire", "jobguard_store", "jobguard_webui"])
def test_importing_a_package_loads_nothing_heavy(module: str) -> None:
    """Web processes import jobguard and the store imports its messages: neither loads the other's weight."""
    heavy = {"celery", "flask", "sqlalchemy", "urllib3", "uvicorn"}
    code = f"import sys, {module}; print(*sorted({heavy!r} & set(sys.modules)))"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=110, check=True
    )
    assert done.stdout.split() == []


def test_no_module_hides_its_clock_from_isolated_tests() -> None:
    """Under freezegun, testing/frozen_time.py replaces only a module's name `time`."""
    by_name = re.compile(r"^from time import .*monotonic", re.MULTILINE)
    assert [file.name for file in (ROOT / "jobguard").rglob("*.py") if by_name.search(file.read_text())] == []


def test_only_a_commands_own_process_imports_lazily() -> None:
    """A late import may meet a fork, gevent's patches, a signal handler, or the files of the next deploy."""
    lazy = re.compile(r"^ *lazy (import|from) |__lazy_modules__|set_lazy_imports", re.MULTILINE)
    with_lazy = {name for name, path in MODULES.items() if lazy.search(path.read_text())}
    assert with_lazy == {"jobguard.cli", "jobguard.cli.quick_start", "jobguard.cli.run"}
    users = {module for module in MODULES if "jobguard.cli.quick_start" in dict(imports(module))}
    assert users == {"jobguard.cli"}


def test_no_brief_command_forks_or_handles_signals() -> None:
    reached = {str(COMMANDS[command.split()[0]][0]) for command in quick_start.BRIEF}
    while more := {name for module in reached for name, _ in imports(module) if name in MODULES} - reached:
        reached |= more
    risky = {"os.fork", "os.posix_spawn", "signal.signal", "monkey.patch_all"}
    for module in reached:
        nodes = ast.walk(ast.parse(MODULES[module].read_text()))
        assert not risky & {ast.unparse(node.func) for node in nodes if isinstance(node, ast.Call)}, module
