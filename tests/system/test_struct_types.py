"""Threads that decode one type for the first time do not crash the interpreter."""

import importlib
import re
import subprocess
import sys
from collections.abc import Iterator
from types import ModuleType

import msgspec
import pytest

from tests.harness.source_tree import MODULES, within

pytestmark = pytest.mark.slow

AT_ONCE = """
import sys, threading, types, msgspec
from jobguard.system.struct_types import build_decoders, structs_in

sys.setswitchinterval(1e-6)
code = '''
import msgspec
class Inner(msgspec.Struct):
    {fields}
class Outer(msgspec.Struct):
    inner: "Inner | None" = None
'''.format(fields="; ".join(f"f{n}: 'int | None' = None" for n in range(20)))

def decode(kind, all_there):
    all_there.wait()
    STUDY
    assert msgspec.json.decode(b'{"inner": {"f19": 2}}', type=kind).inner.f19 == 2

for n in range(300):
    module = sys.modules[f"made{n}"] = types.ModuleType(f"made{n}")
    exec(code, module.__dict__)
    all_there = threading.Barrier(3)
    threads = [threading.Thread(target=decode, args=(module.Outer, all_there)) for _ in range(3)]
    for each in threads: each.start()
    for each in threads: each.join()
"""


def test_types_that_are_studied_first_can_be_decoded_by_many_threads() -> None:
    program = AT_ONCE.replace("STUDY", "build_decoders(kind)")
    subprocess.run([sys.executable, "-X", "faulthandler", "-c", program], check=True, timeout=120)


def decoded(module: str) -> Iterator[type]:
    """The Structs that a module names where it decodes, as `Kind` or `module.Kind`."""
    text = MODULES[module].read_text()
    for part in re.findall(r"\b(?:decode\w*|convert)\((.*)", text):
        for path in re.findall(r"[\w.]+", part):
            found: object = importlib.import_module(module)
            for name in path.split("."):
                found = getattr(found, name, None) if isinstance(found, ModuleType) else None
            if isinstance(found, type) and issubclass(found, msgspec.Struct):
                yield found


def holds_others(kind: type[msgspec.Struct]) -> bool:
    """Whether msgspec has to analyse other types for this one. Only then do other threads run meanwhile."""
    try:
        fields = msgspec.inspect.type_info(kind).fields  # type: ignore[attr-defined]
    except TypeError:  # msgspec 0.20 can decode a Literal of both strings and numbers, but cannot describe it
        return True
    return any("Type(cls=" in repr(field.type) for field in fields)


def test_all_decoders_are_built_on_import() -> None:
    missing = {
        f"{module} decodes {kind.__name__}, which {kind.__module__} does not pass to build_decoders"
        for module in MODULES
        if within(module, "jobguard") or within(module, "jobguard_webui")
        for kind in decoded(module)
        if holds_others(kind) and "build_decoders(" not in MODULES[kind.__module__].read_text()
    }
    assert not missing, "\n".join(missing)
