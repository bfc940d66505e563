"""Install a package from conda-forge into a folder, if the machine has micromamba."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.harness.missing import MissingProgram


def program(package: str, name: str) -> Path:
    """Return a package's program, and fetch it below the virtual environment once. Raises MissingProgram."""
    prefix = Path(sys.prefix, "conda-forge", name)
    path = prefix / "bin" / name
    if not path.exists() and (failure := install(package, prefix)):
        raise MissingProgram(f"conda-forge's package {package} cannot be fetched: {failure}")
    return path


def install(package: str, prefix: Path) -> str:
    """Install a package, such as "python=3.15". Return why that failed, or an empty string."""
    if shutil.which("micromamba") is None:
        return "this machine has no micromamba"
    print(f"Fetching {package} from conda-forge (once)", file=sys.stderr, flush=True)
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=prefix.parent, prefix=".fetching-") as downloads:
        create = ["micromamba", "create", "--yes", "--quiet", "--root-prefix", downloads, "--prefix", prefix]
        create += ["--override-channels", "--channel", "conda-forge", package]
        try:
            subprocess.run(create, check=True, capture_output=True, text=True, timeout=280)
        except subprocess.SubprocessError as error:
            shutil.rmtree(prefix, ignore_errors=True)
            return " ".join(str(getattr(error, "stderr", None) or error).split())
    return ""
