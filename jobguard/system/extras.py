"""Say how to install an optional extra of jobguard."""

import shlex
import sys
from importlib.util import find_spec

OWN_VENV = "That may upgrade other packages. If this venv is your app's, install jobguard in a second one."


def install_command(extra: str) -> str:
    """Return a command that adds the extra's packages to this installation, wherever jobguard came from.

    It names this interpreter, because another one may lack jobguard, and would look for it in a registry.
    """
    python = shlex.quote(sys.executable)
    # An environment that uv has made has no pip.
    program = f"{python} -m pip install" if find_spec("pip") else f"uv pip install --python {python}"
    return f'{program} "jobguard[{extra}]"'
