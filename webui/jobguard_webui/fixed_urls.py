"""Cache the URLs that are on every page, such as the links of the menu.

Building them takes a tenth of a small page's time, and each open page is fetched again every two seconds.
"""

from functools import lru_cache

from flask import request, url_for


def fixed_url(endpoint: str, filename: str | None = None) -> str:
    """Return the address of a page that has no arguments, or of a static file."""
    return _built(request.script_root, endpoint, filename)


# A site or a proxy may serve the pages below several roots, so the root is a part of the cache's key.
@lru_cache(maxsize=256)
def _built(root: str, endpoint: str, filename: str | None) -> str:
    return url_for(endpoint, filename=filename)
