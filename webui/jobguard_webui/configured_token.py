"""Find the token that opens the web UI: in JOBGUARD_WEB_TOKEN, or else in the config folder."""

from typing import NamedTuple

from jobguard import config_dir
from jobguard.errors import ConfigurationError
from jobguard.variables import variable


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
        value = path.read_text().strip()
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"the token file {path} cannot be read: {error}") from None
    return Token(value, str(path)) if value else None
