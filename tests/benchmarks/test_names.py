"""`make bench ARGS=NAME` reaches every benchmark."""

import re

from benchmarks.__main__ import MODULES
from benchmarks.systems import ROOT


def test_each_benchmark_has_a_name() -> None:
    files = (ROOT / "benchmarks").glob("[a-z]*.py")
    assert {file.stem for file in files if "\ndef main()" in file.read_text()} == {*MODULES.values()}


def test_each_short_target_names_a_benchmark() -> None:
    (targets,) = re.findall(r"^BENCHMARKS := (.+)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert {*targets.split()} <= MODULES.keys()
