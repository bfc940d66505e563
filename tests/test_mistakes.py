"""Every mistake and rule in mistakes.txt has a test, a planted bug or a Raft scenario that covers it."""

import ast
import re
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

from jobguard.jobs.policy import Policy

HERE = Path(__file__).resolve().parent
KNOWN = re.findall(r"^(\w+) ", (HERE / "mistakes.txt").read_text(), re.MULTILINE)
LISTS_OF_CASES = ("store/raft/scenarios/*.txt", "celery/scenarios/scenarios.py", "simulation/**/bugs.py")
"""Files with scenarios or planted bugs, which a test plays. Here a comment says what a case covers."""


def covered_by_tests(path: Path) -> Iterator[str]:
    """Return the ids that a file's tests name. A marker on a helper or a skipped test covers nothing."""
    text = path.read_text()
    body = ast.parse(text).body if "covers(" in text else []
    of_file = [
        each for each in body if isinstance(each, ast.Assign) and "pytestmark" in ast.dump(each.targets[0])
    ]
    for test in body:
        if isinstance(test, ast.FunctionDef | ast.AsyncFunctionDef) and test.name.startswith("test_"):
            markers = " ".join(map(ast.unparse, [*of_file, *test.decorator_list]))
            if not re.search(r"mark\.(skip|xfail)\b", markers):
                yield from re.findall(r"'(\w+)'", " ".join(re.findall(r"mark\.covers\(([^)]*)\)", markers)))


def test_every_mistake_is_covered_and_every_marker_names_one() -> None:
    by_tests = {id_ for path in HERE.rglob("test_*.py") for id_ in covered_by_tests(path)}
    cases = (path.read_text() for pattern in LISTS_OF_CASES for path in HERE.glob(pattern))
    comments = [comment for text in cases for comment in re.findall(r"# covers\(([^)]*)\)", text)]
    assert by_tests | {id_ for comment in comments for id_ in re.findall(r'"(\w+)"', comment)} == set(KNOWN)
    assert len(KNOWN) == len(set(KNOWN)), "an id stands for two mistakes"


def test_every_policy_is_on_the_list() -> None:
    assert {policy.name for policy in fields(Policy)} <= set(KNOWN)
