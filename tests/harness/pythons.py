"""Print the path of a Python of one version: `python3 -m tests.harness.pythons 3.15`.

If the machine has none, micromamba fetches it from conda-forge, once. This runs before there is a virtual
environment, so it imports only the standard library.
"""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.harness import conda_forge
from tests.harness.missing import MissingProgram

FETCHED = Path(__file__).resolve().parents[2] / ".venv" / "pythons"


def program(version: str) -> Path:
    """Return an interpreter that can make a virtual environment. Raises MissingProgram."""
    name = f"python{version}"
    fetched = FETCHED / version / "bin" / name
    # The system's own comes first, because one that pyenv has built takes a quarter longer.
    for each in filter(
        None, (shutil.which(name, path="/usr/bin"), shutil.which(name), shutil.which(fetched))
    ):
        if subprocess.run([each, "-c", "import ensurepip"], capture_output=True, check=False).returncode == 0:
            return Path(each)
    if failure := conda_forge.install(f"python={version}", FETCHED / version):
        raise MissingProgram(f"{name} is not on the PATH, and cannot be fetched from conda-forge: {failure}")
    return fetched


if __name__ == "__main__":
    print(program(sys.argv[1]))
