"""A backup is made from a member's file."""

from tests.store.storage.conftest import member, path

__all__ = ["member", "path"]
