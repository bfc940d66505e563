"""Find the manual, which is installed with the package because the project has no public site."""

from contextlib import suppress
from functools import cache
from importlib.metadata import PackageNotFoundError, files
from pathlib import Path


@cache
def manual_folder() -> Path | None:
    """Return the folder with README.md and docs/, or None if they are not installed."""
    # The package may be only on the path, and not installed.
    with suppress(PackageNotFoundError):
        for page in files("jobguard") or ():
            if page.match("jobguard/README.md"):
                return Path(str(page.locate())).resolve().parent
    return None
