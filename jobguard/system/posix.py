"""Say that jobguard does not work on Windows, which has no forks, process groups or POSIX clocks.

Invariant: a project can still import jobguard there, and runs as before while jobguard is switched off.
"""

import os

from jobguard.errors import ConfigurationError

IS_POSIX = hasattr(os, "register_at_fork")
NEEDS_POSIX = "Windows is not supported: switch jobguard off here, or use Linux, macOS or WSL"


def require_posix() -> None:
    """Raise ConfigurationError on Windows."""
    if not IS_POSIX:
        raise ConfigurationError(NEEDS_POSIX)
