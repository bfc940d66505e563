"""Find the token that opens the web UI: in JOBGUARD_WEB_TOKEN, in the config folder, or else generate it.

gunicorn builds the application in each worker process, and every worker must accept the printed token. All
workers are forked from one process, which drew a secret 128-bit key for Python's string hash when it started.
So a generated token is a digest of the hashes of a few fixed strings. It is the same in all workers, and a
different one after each start.

Invariant: a generated token is in no file, and is never made from a key that can be guessed.
"""

import os
import sys
import tempfile
from base64 import urlsafe_b64encode
from hashlib import sha256
from typing import NamedTuple

from jobguard.errors import ConfigurationError
from jobguard.inputs import config_dir
from jobguard.inputs.secret_files import read_secret
from jobguard.inputs.variables import variable


class Token(NamedTuple):
    value: str
    source: str


def configured_token(folder: str | None) -> Token | None:
    if value := variable("JOBGUARD_WEB_TOKEN"):
        return Token(value, "JOBGUARD_WEB_TOKEN")
    if not folder:
        return None
    path = config_dir.absolute(folder) / config_dir.WEB_TOKEN_FILE
    try:
        value = read_secret(path).strip()
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"the token file {path} cannot be read: {error}") from None
    return Token(value, str(path)) if value else None


def generate_token() -> str:
    if not _hash_key_is_secret():
        raise ConfigurationError(
            "no secret token can be generated here (is PYTHONHASHSEED set?): set JOBGUARD_WEB_TOKEN"
        )
    return "jg_" + _derive("token")[:32]


def _hash_key_is_secret() -> bool:
    chosen = "" if sys.flags.ignore_environment else os.environ.get("PYTHONHASHSEED", "")
    kind = sys.hash_info
    strong = kind.algorithm.startswith("siphash") and (kind.hash_bits, kind.seed_bits) == (64, 128)
    return strong and chosen in ("", "random")


def _derive(purpose: str) -> str:
    """Return a text for `purpose` that only processes with the same hash key can compute."""
    parts = (hash(f"jobguard web {purpose} {number}") for number in range(4))
    digest = sha256(b"".join(part.to_bytes(8, "big", signed=True) for part in parts))
    return urlsafe_b64encode(digest.digest()).decode().rstrip("=")


def print_once(token: str) -> None:
    """Print the token, unless another worker of this server has printed it."""
    # The first worker creates this file. Its name cannot be guessed, so no other user can create it before.
    marker = os.path.join(tempfile.gettempdir(), f"jobguard-web-{_derive('told')[:16]}")
    try:
        os.close(os.open(marker, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
    except FileExistsError:
        return
    except OSError:
        # Without a marker, every worker prints the token, which is better than no worker printing it.
        pass
    print(
        f"jobguard web: JOBGUARD_WEB_TOKEN is not set. The token until the next start is\n\n    {token}\n",
        file=sys.stderr,
        flush=True,
    )
