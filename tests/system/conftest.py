"""These tests run on every store that the client's tests use."""

from tests.client.conftest import client, kind, namespace, other, own_store, store, tls

__all__ = ["client", "kind", "namespace", "other", "own_store", "store", "tls"]
