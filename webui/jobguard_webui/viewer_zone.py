"""The time zone of the person who looks at the pages, kept in a cookie.

The person chooses it on the page Time zone. Until then, `static/live.js` reports the browser's.
"""

from datetime import UTC, tzinfo

from flask import g, request
from werkzeug.wrappers import Response

from jobguard.jobs.time_zones import zone_called, zone_name

COOKIE = "jobguard_zone"
YEAR_S = 365 * 24 * 3600


def viewer_zone() -> tzinfo:
    """Return the viewer's time zone, or UTC if it is not known."""
    if "viewer_zone" not in g:  # a page shows hundreds of times
        try:
            g.viewer_zone = zone_called(request.cookies.get(COOKIE, "UTC"))
        except ValueError:
            g.viewer_zone = UTC
    found: tzinfo = g.viewer_zone
    return found


def remember_zone(response: Response, zone: tzinfo | None) -> None:
    """Keep the viewer's choice. With None, the browser's zone counts again."""
    if zone:
        response.set_cookie(COOKIE, zone_name(zone), max_age=YEAR_S, samesite="Lax")
    else:
        response.delete_cookie(COOKIE, samesite="Lax")
