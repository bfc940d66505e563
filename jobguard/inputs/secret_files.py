"""Read a password or a token from the file that a user has named."""

import os

_CHARACTERS_MAX = 65_536


def read_secret(path: str | os.PathLike[str]) -> str:
    """Return the file's text without its final line ends.

    Raises OSError, or ValueError if it is no UTF-8 or is far too long, as /dev/zero is.
    """
    with open(path, encoding="utf-8") as file:
        text = file.read(_CHARACTERS_MAX + 1)
    if len(text) > _CHARACTERS_MAX:
        raise ValueError(
            f"it has more than {_CHARACTERS_MAX:,} characters: name a file that holds only the secret"
        )
    return text.rstrip("\r\n")
