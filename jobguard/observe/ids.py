"""Make the ids by which URLs and JSON name jobs and runs, and read them back.

A job may have any name, even one with a slash. So a URL names the digest of 02:00 by an opaque id, which
`run_id` makes, and `occurrence_of` reads back.
"""

import base64
import binascii

from jobguard.errors import JobguardError
from jobguard.runs.keys import Occurrence, moment


class NotFound(JobguardError):
    """The store has nothing with this id or name, or not any more."""


def opaque(text: str) -> str:
    """Encode a text, which may have any character, as an id or cursor for URLs."""
    return base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")


def transparent(text: str) -> str:
    """Decode a text that `opaque` has encoded. Raises ValueError for any other text."""
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True).decode()
    except (binascii.Error, UnicodeDecodeError) as error:
        raise ValueError(str(error)) from None


def job_id(job: str) -> str:
    """Return a job's id for URLs, because its name may have any character."""
    return opaque(job)


def job_of(id: str) -> str:
    """Return the job that an id names. Raises NotFound if the id is not valid."""
    try:
        return transparent(id)
    except ValueError:
        raise NotFound("no schedule has this id") from None


def run_id(occurrence: Occurrence) -> str:
    return opaque(f"{occurrence.stamp} {occurrence.job}")


def occurrence_of(id: str) -> Occurrence:
    """Return the run that an id names. Raises NotFound if the id is not valid."""
    try:
        stamp, _, job = transparent(id).partition(" ")
        return Occurrence(job, moment(stamp))
    except ValueError:
        raise NotFound("there is no run with this id") from None
