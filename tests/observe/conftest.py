"""These tests also read the pages and the API, which must agree with the library."""

from tests.webui.conftest import api, app, apps_are_made_fast, client, kind, pages, store

__all__ = ["api", "app", "apps_are_made_fast", "client", "kind", "pages", "store"]
