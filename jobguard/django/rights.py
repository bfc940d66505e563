"""Decide what a user of the site may do on our pages, from their permissions and from what the admin allows.

Invariant: without a permission of ours, a user changes nothing here. They read only if the admin shows them
every periodic task.
"""

from typing import Any, Literal
from urllib.parse import unquote

from django.apps import apps
from django.http import HttpRequest
from django.urls import NoReverseMatch, get_resolver, get_script_prefix, get_urlconf, resolve, reverse

from jobguard.runs.records.operator import Role

_ROLES: dict[str, Role] = {
    "jobguard.administer": "admin",
    "jobguard.operate": "operator",
    "jobguard.view": "viewer",
}
_OF_ROWS = "django_celery_beat.{}_periodictask"

NEEDS: dict[str, str] = {
    **{str(role): f"the permission {name}" for name, role in _ROLES.items()},
    **{
        action: f"the permission jobguard.administer or {_OF_ROWS.format(action)}"
        for action in ("add", "change")
    },
}


class Refused(Exception):
    """The user may not see our pages. The text says what they lack."""


def role_of(request: HttpRequest) -> Role:
    """Return the role of the request's user. Raises Refused if they have none."""
    user = request.user
    site = admin_site()
    if not (user.is_active and getattr(user, "is_staff", False)):
        raise Refused("These pages are for signed-in users who have is_staff.")
    # A project's admin site may demand more, such as a second factor.
    if site is not None and not site.has_permission(request):
        raise Refused("These pages are for users whom the admin lets in, so sign in there first.")
    for permission, role in _ROLES.items():
        if user.has_perm(permission):
            return role
    if may_with_all_rows(request, "view") or may_with_all_rows(request, "change"):
        return "viewer"
    raise Refused(f"Ask for {NEEDS['viewer']}, or for {_OF_ROWS.format('view')} on all periodic tasks.")


def may_with_all_rows(request: HttpRequest, action: Literal["view", "add", "change"]) -> bool:
    """Whether the admin allows `action` on every periodic task. It may allow less than the permission."""
    if not (admins := admins_of_rows(admin_site())):
        return bool(request.user.has_perm(_OF_ROWS.format(action)))
    return any(
        getattr(row_admin, f"has_{action}_permission")(request)
        and not row_admin.get_queryset(request).query.where
        for row_admin in admins
    )


def admin_site() -> Any:
    """Return the admin site below whose path our pages are, or else the project's usual one, or None."""
    # A project may have put a view of its own over the site's first page.
    for url in filter(None, map(admin_url, ("index", "jsi18n"))):
        view = resolve("/" + unquote(url).removeprefix(get_script_prefix())).func
        if site := getattr(view, "admin_site", None):
            return site
    return None


def admin_url(view: str, *args: object) -> str:
    """Return the URL of a view of that admin site, or an empty text if it has none."""
    return url_of(f"{admin_around() or 'admin'}:{view}", *args)


def admin_around() -> str:
    """Return the name of the admin site below whose path our pages are, or an empty text."""
    ours = url_of("jobguard:page", "")
    sites = get_resolver(get_urlconf()).app_dict.get("admin", ())
    around = {index: name for name in sites if (index := url_of(f"{name}:index")) and ours.startswith(index)}
    return str(around[max(around)]) if around else ""


def admins_of_rows(site: Any) -> list[Any]:
    """Return the site's admins of periodic tasks, also of a project's own model that is built on them."""
    if site is None or not apps.is_installed("django_celery_beat"):
        return []
    rows = apps.get_model("django_celery_beat", "PeriodicTask")
    return [model_admin for model, model_admin in site._registry.items() if issubclass(model, rows)]


def url_of(name: str, *args: object) -> str:
    """Return the URL with this name, or an empty text if the project has none."""
    try:
        return str(reverse(name, args=args))
    except NoReverseMatch:
        return ""
