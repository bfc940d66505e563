"""Write folders and files that only their owner can read, completely or not at all."""

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from jobguard.errors import ConfigurationError

Files = Mapping[str, bytes]


def create_folders(out: Path, folders: Mapping[str, Files]) -> None:
    """Create all of `folders` in `out`, or none. Raises ConfigurationError, also if one exists."""
    created: list[Path] = []
    with explained():
        for name in folders:
            if os.path.lexists(out / name):
                raise ConfigurationError(
                    f"{out / name} exists, and is never overwritten: choose another --out"
                )
        out.mkdir(parents=True, exist_ok=True)
        try:
            for name, files in folders.items():
                (out / name).mkdir(mode=0o700)
                created.append(out / name)
                for file, content in files.items():
                    create_file(out / name / file, content)
        except BaseException:
            for folder in created:
                shutil.rmtree(folder)
            raise


def create_file(path: Path, content: bytes) -> None:
    """Raises OSError, also if the file exists."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def replace_file(path: Path, content: bytes) -> None:
    """Replace a file in one step. It keeps its owner and mode, so its readers can still read it."""
    with explained(), tempfile.TemporaryDirectory(dir=path.parent) as folder:
        new = Path(folder, path.name)
        old = path.stat()
        create_file(new, content)
        # After `chown -R user`, the file may have a group that the user is not in.
        with suppress(PermissionError):
            os.chown(new, old.st_uid, old.st_gid)
        new.chmod(old.st_mode)
        new.replace(path)


@contextmanager
def explained() -> Iterator[None]:
    """Replace an OSError by a ConfigurationError that names the file."""
    try:
        yield
    except OSError as error:
        raise ConfigurationError(f"{error.filename or 'a file'} cannot be used: {error.strerror}") from None
