"""Name each failed test, drill or set-up to `make release`, which reports it even if it passes later.

The environment variable names a file, which gets one line for each failure: a test's id, or the command that
plays that drill or set-up alone. Without the variable, nothing is written.
"""

import os
from collections.abc import Iterable

VARIABLE = "RELEASE_FAILURES"
# Remove the variable, because some tests start a pytest that is meant to fail.
_FILE = os.environ.pop(VARIABLE, None)


def is_release_run() -> bool:
    return _FILE is not None


def note_failures(names: Iterable[str]) -> None:
    if _FILE:
        with open(_FILE, "a") as file:
            file.writelines(f"{name}\n" for name in names)
