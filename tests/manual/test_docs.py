"""The README and the pages under docs/ name all that there is, and every link in them leads somewhere."""

import os
import re
import subprocess
from dataclasses import fields
from pathlib import Path
from unittest.mock import patch

import celery.exceptions
import click
import pytest

from jobguard import errors
from jobguard.cli import COMMANDS, main
from jobguard.jobs.policy import Policy
from jobguard.operate.error_codes import KINDS
from jobguard.runs.records.run import Verdict
from jobguard.settings import Settings
from tests.harness.pages import blocks
from tests.harness.source_tree import ROOT, texts
from tests.manual.links import anchors, check_links
from tests.release import measured_version

DOCS = ROOT / "docs"
READMES = [ROOT / "store/README.md", ROOT / "tests/README.md"]
PAGES = [*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("examples/*.md"), *READMES]


def rows(page: str, column: int = 1) -> set[str]:
    """What stands in `code` in that column of the tables of a page, apart from its edge cases."""
    text = (DOCS / page).read_text().partition("\n## Edge cases\n")[0]
    lines = [line for line in text.splitlines() if line.startswith("| ")]
    return {word for line in lines for word in re.findall(r"`([^`]+)`", line.split(" | ")[column - 1])}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_leads_somewhere(page: Path) -> None:
    check_links(page)


def test_the_pages_and_sections_that_released_messages_name_still_exist() -> None:
    """Messages of older processes lead into today's manual. tests/alarms checks the sections of alarms."""
    pages = "alarms api locks operations performance policies production security settings"
    assert [name for name in pages.split() if not (DOCS / f"{name}.md").exists()] == []
    assert {"the-store-is-suddenly-empty", "from-one-node-to-three"} <= anchors(DOCS / "operations.md")


# Words that nobody would search for, and those to use instead.
HOME_MADE = {
    r"mend(s|ed|ing)?": "fix",
    r"(is|are|was|were) away": "unreachable, down",
    r"in(to)? force": "active",
    r"(stands?|stood) (still|back)": "is paused, steps down",
    r"(go|goes|going|went) on": "is running, continues",
    r"for ever": "forever",
    r"anew": "again, from scratch",
    r"(is|are|was|were|be) told": "is notified, gets the error",
    r"processor time": "CPU time",
    r"(jobs?|beats?) (is|are) well": "healthy",
}


def test_the_manual_uses_the_words_of_the_field() -> None:
    found = [
        f"{page.name}: '{match[0]}' should be: {better}"
        for page in PAGES
        for words, better in HOME_MADE.items()
        for match in re.finditer(rf"\b{words}\b", " ".join(page.read_text().split()), re.IGNORECASE)
    ]
    assert found == []


def test_the_manual_installs_nothing_from_pypi_under_our_name() -> None:
    """jobguard is not published there, so the name would install somebody else's package, or none."""
    assert [page.name for page in PAGES if re.search(r"pip install [\"']?jobguard", page.read_text())] == []


IN_A_BURST = (
    *("jobguard, one node", "jobguard, one PostgreSQL server", "Procrastinate, one server"),
    *("Celery's own beat", "redbeat"),
)
WITH_RERUNS = ('jobguard with `"on_lost": "rerun"`', "Procrastinate with a job that retries")


@pytest.mark.parametrize(
    ("claim", "table", "subjects", "column"),
    [
        *((f"| {each} |", "## Many jobs", [f"1,000 | {each}"], 0) for each in IN_A_BURST),
        ("Oban is", "## Many jobs", ["1,000 | Oban, three servers", "1,000 | jobguard, three nodes"], 0),
        ("the scheduler is killed", "The scheduler dies", ["jobguard", "Procrastinate"], 4),
        ("restarts them", "The worker dies", WITH_RERUNS, 4),
        ("an empty scheduled task", "## Celery tasks", ["jobguard, guarded", "plain Celery"], 1),
    ],
)
def test_the_manuals_figures_are_those_of_the_benchmark(
    claim: str, table: str, subjects: list[str], column: int
) -> None:
    results = (ROOT / "benchmarks" / "RESULTS.md").read_text().partition(table)[2]
    cells = (results.partition(f"| {row}")[2].split(" | ")[1 + column] for row in subjects)
    figures = (DOCS / "performance.md").read_text().partition("## Compared with")[2].partition("\n## ")[0]
    (line,) = (line for line in figures.splitlines() if claim in line)
    figure = re.compile(r" (\d(?:[\d.,]*\d)?)")
    measured = [float(figure.findall(f" {cell}")[0]) for cell in cells]
    # The rounds support no more than two digits.
    assert figure.findall(line) == [f"{each:#.2g}".rstrip(".") for each in measured]


def test_the_readmes_figures_are_the_manuals() -> None:
    (claim,) = re.findall(
        r"an empty scheduled task takes .*? in plain Celery", (ROOT / "README.md").read_text()
    )
    assert claim in (DOCS / "performance.md").read_text()


def test_the_figures_name_the_release_that_was_measured() -> None:
    release = measured_version(ROOT)
    assert f"Measured with {release} " in (ROOT / "README.md").read_text()
    assert f"are from {release}" in (DOCS / "performance.md").read_text()


@pytest.mark.slow
def test_a_shell_and_docker_read_the_same_settings_from_each_env_file() -> None:
    """`docker run --env-file` takes each line as it is, with its quotes."""
    files = [
        block for page in PAGES for block in blocks(page.read_text(), "ini") if block.startswith("JOBGUARD_")
    ]
    assert files
    platform = {"DATABASE_URL": "postgres://shop@127.0.0.1/shop", "PATH": os.defpath}

    def settings(lines: str) -> Settings:
        variables = dict(line.split("=", 1) for line in lines.splitlines())
        with patch.dict(os.environ, platform | variables, clear=True):
            return Settings.from_environment()

    for file in files:
        sourced = subprocess.check_output(["sh", "-aec", f"{file}env"], env=platform, text=True)
        assert settings(sourced) == settings(file), file


def test_every_page_is_in_the_index() -> None:
    table = (DOCS / "index.md").read_text().partition("\n## ")[0]
    assert [page.name for page in DOCS.glob("*.md") if f"({page.name})" not in table] == ["index.md"]


def test_every_decision_is_in_the_index() -> None:
    index = (DOCS / "decisions" / "README.md").read_text()
    assert [page.name for page in DOCS.glob("decisions/0*.md") if f"({page.name})" not in index] == []


def test_every_setting_policy_and_verdict_has_a_row() -> None:
    assert {f"jobguard_{each.name}" for each in fields(Settings)} <= rows("settings.md")
    assert {each.name for each in fields(Policy)} == rows("policy-reference.md")
    assert {*Verdict} == rows("runs.md")


def test_every_command_and_exit_code_has_a_row() -> None:
    page = (DOCS / "commands.md").read_text()
    assert {f"jobguard {name}" for name in COMMANDS} == rows("commands.md")
    codes = {int(code) for code in re.findall(r"^\| (\d) \|", page, re.MULTILINE)}
    assert codes == {0} | {kind.exit_code for _, kind in KINDS}
    for name in COMMANDS:
        group = main.get_command(click.Context(main), name)
        (line,) = re.findall(rf"^\| `jobguard {name}` \| (.*)$", page, re.MULTILINE)
        if isinstance(group, click.Group):
            assert {f"`{each}`" for each in group.commands} <= set(re.findall(r"`[\w-]+`", line)), name


def test_each_explained_message_is_still_printed() -> None:
    modules = (each for source in ("jobguard", "store") for each in (ROOT / source).rglob("*.py"))
    printed = "\n".join(text for module in modules for text in texts(module)).lower()
    _, section = (DOCS / "index.md").read_text().split("\n## Error messages\n")
    beats_and_store, code = section.partition("\n## ")[0].split("For an exception")
    messages = re.findall(r"^\| `([^`]+)` \|", beats_and_store, re.MULTILINE)
    assert len(messages) > 5
    assert [message for message in messages if message.lower() not in printed] == []
    exceptions = re.findall(r"`(\w+)`", code)
    assert [
        each for each in exceptions if not hasattr(errors, each) and not hasattr(celery.exceptions, each)
    ] == []
