"""Errors for what a test needs and this machine cannot provide.

pytest skips the test, with the message as the reason (see tests/conftest.py). A script ends with the message.
"""

import os

HAS_PROC = os.path.isdir("/proc/self")


class MissingProgram(SystemExit):
    """A program is not installed and cannot be fetched."""


class MissingHistory(SystemExit):
    """A released commit is not in this copy of the repository."""
