"""The library has one rule for a new process, and no lock that gevent's late patches would miss."""

import re
from pathlib import Path

import jobguard

PACKAGE = Path(jobguard.__file__).parent


def modules_with(pattern: str, *globs: str) -> list[str]:
    paths = sorted(path for glob in globs for path in PACKAGE.glob(glob))
    return [str(path.relative_to(PACKAGE)) for path in paths if re.search(pattern, path.read_text(), re.M)]


def test_only_one_module_has_a_hook_for_a_forked_child() -> None:
    """uWSGI would not call it. Use `after_fork` or `PerProcess` instead."""
    assert modules_with("after_in_child", "**/*.py") == ["system/forks.py"]


def test_the_client_looks_locks_and_threads_up_when_it_needs_them() -> None:
    early_import = r"^from threading import .*\b(R?Lock|Thread)\b"
    assert modules_with(early_import, "*.py", "etcd/*.py", "locking/*.py", "postgres/*.py") == []
