"""These tests also act through the pages and the API."""

from tests.webui.conftest import (
    api,
    app,
    apps_are_made_fast,
    client,
    kind,
    own_server,
    pages,
    store,
    stranger,
)

__all__ = ["api", "app", "apps_are_made_fast", "client", "kind", "own_server", "pages", "store", "stranger"]
