"""Say how to install an optional extra of jobguard."""

import shlex
import sys


def install_command(extra: str) -> str:
    """Return a command that adds the extra's packages to this installation, wherever jobguard came from.

    It names this interpreter, because another one may lack jobguard, and would look for it in a registry.
    """
    return f'{shlex.quote(sys.executable)} -m pip install "jobguard[{extra}]"'
