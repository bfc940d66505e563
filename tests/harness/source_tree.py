"""The modules of the project's source, read without importing them."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCES = {
    "jobguard": ROOT / "jobguard",
    "jobguard_store": ROOT / "store" / "jobguard_store",
    "jobguard_webui": ROOT / "webui" / "jobguard_webui",
    "jobguard_migrations": ROOT / "alembic" / "jobguard_migrations",
}


def modules() -> dict[str, Path]:
    found = {}
    for package, folder in SOURCES.items():
        for path in sorted(folder.rglob("*.py")):
            parts = path.relative_to(folder).with_suffix("").parts
            found[".".join((package, *(part for part in parts if part != "__init__")))] = path
    return found


MODULES = modules()


def within(name: str, part: str) -> bool:
    return name == part or name.startswith(part + ".")


def texts(module: Path) -> Iterator[str]:
    """The texts in a module, with `…` for what is put into them."""
    for node in ast.walk(ast.parse(module.read_text())):
        match node:
            case ast.Constant(value=str(text)):
                yield re.sub(r"%[sdr]", "…", text)
            case ast.JoinedStr(values=parts):
                yield "".join(str(part.value) if isinstance(part, ast.Constant) else "…" for part in parts)
