"""The generated reference is current, and has every name that the other pages use."""

import re

import pytest

import jobguard
from tests.manual import reference


@pytest.mark.slow
def test_the_page_is_what_the_docstrings_say() -> None:
    assert reference.PAGE.read_text() == reference.page(), "make docs writes it again"


def test_the_package_names_its_public_modules() -> None:
    (named,) = re.findall(r"^    (apscheduler .*)$", jobguard.__doc__ or "", re.MULTILINE)
    public = {each.removeprefix("jobguard.") for each in reference.PUBLIC if each.startswith("jobguard.")}
    assert set(named.split()) == public


def test_what_the_manual_imports_is_public() -> None:
    listed = set(re.findall(r"^##+ (\S+)$", reference.PAGE.read_text(), re.MULTILINE))
    pages = "\n".join(page.read_text() for page in reference.PAGE.parent.glob("*.md"))
    imported = {
        f"{module}.{name}"
        for module, names in re.findall(r"\bfrom (jobguard[\w.]*) import (\w+(?:, \w+)*)", pages)
        for name in names.split(", ")
    }
    called = set(re.findall(r"(?<![\w./-])(?<!SELECT )(jobguard\.[\w.]+)\(", pages))
    assert len(imported) > 3
    assert (imported | called) - listed - {*reference.PUBLIC} == set()
