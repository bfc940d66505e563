"""Admit requests: programs by a bearer token, people by signing in with a token, a proxy or a site.

`JOBGUARD_WEB_TOKEN` opens everything. Other tokens belong to people and programs with a role of their own.

A browser never sends a bearer token on its own, so another site cannot forge requests to the API. But the
browser does send the pages' cookie. So a form is accepted only if a page of this server sent it.

Invariant: only the paths in OPEN need no token, and the cookie does not open the API.
"""

import hmac
import secrets
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Literal
from urllib.parse import urlencode, urlsplit

from flask import Flask, Request, abort, current_app, g, redirect, request, session, url_for
from flask.sessions import SecureCookieSessionInterface
from flask.typing import ResponseReturnValue
from werkzeug.datastructures import WWWAuthenticate
from werkzeug.exceptions import Forbidden, TooManyRequests, Unauthorized

from jobguard.errors import ConfigurationError, Unavailable
from jobguard.inputs.variables import variable
from jobguard.operate.audited import Actor
from jobguard.operate.people import digest
from jobguard.runs.records.operator import Person, Role
from jobguard_webui.ended_sessions import SESSION_SECONDS, EndedSessions
from jobguard_webui.outages import Store
from jobguard_webui.recent import KEPT_S, RecentReading

OPEN = frozenset(
    {"static", "session.sign_in", "session.open_session", "monitoring.livez", "monitoring.readyz"}
)
SAFE = frozenset({"GET", "HEAD", "OPTIONS"})
FOR_VIEWERS = frozenset({"session.close", "time_zone.choose"})
"""Forms that change nothing but the viewer's own browser or session."""

NOT_FOR_VIEWERS = frozenset({"runs.stack", "api.runs.stack"})
"""These endpoints change nothing, and yet only operators and admins may see them."""

ADMINS_ONLY = frozenset({"api.deploy.install", "deploy.roll_back"})
"""What an operator may not do, but an admin may."""

_RANKS: tuple[Role, ...] = ("viewer", "operator", "admin")

WRONG_TOKENS_PER_MINUTE = 20
# A token of this many characters cannot be guessed, however often a caller tries.
LONG_TOKEN = 20
NEW_S = 0.2
"""For an unknown name or token, the store is asked again after this time. It may just have been added."""

HEADER = "JOBGUARD_WEB_SIGN_ON_HEADER"
FROM = "JOBGUARD_WEB_SIGN_ON_FROM"
SOCKET = "unix"
"""Stands for a proxy that reaches this server through a Unix socket, and so has no address."""


@dataclass(frozen=True, slots=True)
class Visitor:
    """Who sends a request, as the audit log names them, and what they may do."""

    name: str
    role: Role

    @property
    def may_change(self) -> bool:
        return self.role != "viewer"


Choice = Literal["add", "change"]
"""To choose the task and the arguments of a new job, or of an existing one."""


@dataclass(frozen=True, slots=True)
class SiteUser:
    """A person whom the surrounding site has signed in.

    Whoever chooses a task can do all that the site's tasks can. So an operator has only the `choices` that
    the site gives them elsewhere, and an admin has all. `needs` names the site's permission for a role or a
    choice. `edit_url` returns the site's page for editing a job, or an empty text.
    """

    visitor: Visitor
    choices: frozenset[Choice] = frozenset()
    needs: Mapping[str, str] = field(default_factory=dict)
    admin_url: str = ""
    edit_url: Callable[[str], str] | None = None


SiteLogin = Callable[[Request], SiteUser | None]
Who = Callable[[Request], tuple[str, str] | None]

NOT_OF_THE_SITE = "Sign in to this site first, as a user who may see its jobs.\n"


class SignedOut(Forbidden):
    """A form came from someone whose session has ended, so nothing was done."""


# --- what proves who a visitor is -----------------------------------------------------------------


@dataclass
class TokenCheck:
    """Checks tokens, and limits how many wrong ones each caller may send in a minute."""

    token: str
    failures: OrderedDict[str, list[float]] = field(default_factory=OrderedDict)

    def accepts(self, offered: str, caller: str) -> bool:
        right = hmac.compare_digest(offered.encode(), self.token.encode())
        # Accept the right token even after too many wrong ones. Otherwise a program that still sends an old
        # token could lock out all others behind the same proxy.
        if right and len(self.token) >= LONG_TOKEN:
            return True
        minute_ago = time.monotonic() - 60
        recent = [at for at in self.failures.get(caller, ()) if at > minute_ago]
        if len(recent) >= WRONG_TOKENS_PER_MINUTE:
            raise TooManyRequests("too many wrong tokens; wait a minute", retry_after=60)
        if right:
            self.failures.pop(caller, None)
            return True
        self.failures[caller] = [*recent, time.monotonic()]
        self.failures.move_to_end(caller)
        if len(self.failures) > 1000:
            self.failures.popitem(last=False)
        return False


class People:
    """The people and programs that have a role of their own.

    Each server process reads them at most every half minute, so a removed person is signed out within a
    minute. While the store does not answer, the last reading counts.
    """

    def __init__(self, store: Store) -> None:
        self._known = RecentReading(
            store, lambda reader: {person.name: person for person in reader.records("people", Person)}
        )

    def named(self, name: str) -> Person | None:
        return self._look(KEPT_S).get(name) or self._look(NEW_S).get(name)

    def check_known(self) -> None:
        """Raise Unavailable if the store has not answered since this server's start, so no user is known."""
        if self._known.last is None:
            raise Unavailable("the list of users has not been loaded yet")

    def with_token(self, token: str) -> Person | None:
        wanted = digest(token)
        for age in (KEPT_S, NEW_S):
            person = next((known for known in self._look(age).values() if known.digest == wanted), None)
            if person:
                return person
        return None

    def _look(self, age: float) -> dict[str, Person]:
        """Return the people as they were at most `age` seconds ago, if the store answers."""
        return self._known.get(age) or {}


@dataclass(frozen=True, slots=True)
class ProxySignOn:
    """A proxy that has signed people in, and names them in a header of each request.

    Invariant: the header counts only if the request comes straight from a listed address, because any program
    can write it.
    """

    header: str
    networks: tuple[IPv4Network | IPv6Network, ...]
    by_socket: bool

    @classmethod
    def from_environment(cls) -> ProxySignOn | None:
        """Read the two variables. Raises ConfigurationError if only one is set, or an address is invalid."""
        header, addresses = (variable(name) or "" for name in (HEADER, FROM))
        if not header and not addresses:
            return None
        if not header or not addresses:
            raise ConfigurationError(
                f"{HEADER} and {FROM} must be set together: the header in which a proxy names the user, "
                "and the addresses of such proxies"
            )
        parts = [part.strip() for part in addresses.split(",") if part.strip()]
        try:
            networks = tuple(ip_network(part) for part in parts if part != SOCKET)
        except ValueError as error:
            raise ConfigurationError(f"{FROM} = {addresses!r}: {error}") from None
        return cls(header, networks, SOCKET in parts)

    def name(self, request: Request) -> str:
        """Return who has signed in at the proxy, or an empty text."""
        name = (
            request.headers.get(self.header, "").encode("latin-1", "replace").decode(errors="replace").strip()
        )
        return name[:80] if name.isprintable() and self._trusts(request) else ""

    def _trusts(self, request: Request) -> bool:
        # ProxyFix has replaced the address of the proxy by that of the browser.
        peer = request.environ.get("werkzeug.proxy_fix.orig", request.environ).get("REMOTE_ADDR") or ""
        if not peer:
            return self.by_socket
        address = ip_address(peer)
        # A server that listens on [::] sees 10.0.0.5 as ::ffff:10.0.0.5.
        if isinstance(address, IPv6Address):
            address = address.ipv4_mapped or address
        return any(address in network for network in self.networks)


def site_login(who: Who, login_url: str | None = None) -> SiteLogin:
    """Adapt the function that a site gives to `create_app`. A visitor whom it rejects goes to `login_url`."""

    def user_of(asked: Request) -> SiteUser | None:
        match who(asked):
            case None if login_url and asked.method in SAFE:
                back = urlencode({"next": asked.script_root + asked.full_path.rstrip("?")})
                abort(redirect(f"{login_url}{'&' if '?' in login_url else '?'}{back}", code=303))
            case None:
                return None
            case (str(name), "viewer" | "operator" | "admin" as role) if name.strip():
                return SiteUser(Visitor(name, role))
        raise TypeError(
            'the function in create_app(user=…) must return None, or a name and a role: "viewer", "operator" '
            'or "admin"'
        )

    return user_of


class Sessions(SecureCookieSessionInterface):
    def get_cookie_secure(self, app: Flask) -> bool:
        return request.is_secure


# --- admit a request ------------------------------------------------------------------------------


def install(app: Flask, token: str, store: Store, login: SiteLogin | None, *, secret: str) -> None:
    """Require a token on every path of `app` that is not in OPEN. With `login`, only that opens the pages."""
    # This key signs the cookies, so a new secret ends all sessions.
    app.secret_key = hmac.digest(secret.encode(), b"jobguard web session", sha256)
    # Browsers send cookies to all ports of a host, so two servers there need two names.
    suffix = sha256(app.secret_key).hexdigest()[:8]
    app.session_interface = Sessions()
    app.config.update(
        SESSION_COOKIE_NAME=f"jobguard_{suffix}",
        SESSION_COOKIE_HTTPONLY=True,
        SESSION_COOKIE_SAMESITE="Lax",
        PERMANENT_SESSION_LIFETIME=SESSION_SECONDS,
        SESSION_REFRESH_EACH_REQUEST=False,
    )
    app.extensions["jobguard_token"] = TokenCheck(token)
    app.extensions["jobguard_people"] = People(store)
    app.extensions["jobguard_ended_sessions"] = EndedSessions(store)
    app.extensions["jobguard_site_login"] = login
    app.extensions["jobguard_sign_on"] = None if login else ProxySignOn.from_environment()
    app.before_request(_admit)


def _admit() -> ResponseReturnValue | None:
    if is_api(request):
        g.visitor = _by_bearer_token()
        _require_role()
        return None
    _reject_forged(request)
    if request.endpoint in OPEN:
        return None
    if login := _site_login():
        if (user := login(request)) is None:
            return NOT_OF_THE_SITE, 403, {"Content-Type": "text/plain; charset=utf-8"}
        g.site_user = user
        g.visitor = user.visitor
    else:
        g.visitor = _by_proxy() or _by_session()
    if g.visitor is None:
        if request.method not in SAFE and request.endpoint not in FOR_VIEWERS:
            raise SignedOut
        return redirect(url_for("session.sign_in", next=request.full_path.rstrip("?")), code=303)
    _require_role()
    return None


def _require_role() -> None:
    if request.endpoint in NOT_FOR_VIEWERS and not g.visitor.may_change:
        only = f"only operators may see this{_by_permission('operator')}"
        raise Forbidden(f"{g.visitor.name} has the role viewer, and {only}")
    if request.method in SAFE or request.endpoint in FOR_VIEWERS:
        return
    needed: Role = "admin" if request.endpoint in ADMINS_ONLY else "operator"
    if _RANKS.index(g.visitor.role) < _RANKS.index(needed):
        raise Forbidden(
            f"nothing was changed: {g.visitor.name} has the role {g.visitor.role}, and this needs {needed}"
            + _by_permission(needed)
        )


def _by_permission(role: Role) -> str:
    user = site_user()
    return f"; ask for {user.needs[role]}" if user and role in user.needs else ""


def may_choose(choice: Choice) -> bool:
    user = site_user()
    return user is None or user.visitor.role == "admin" or choice in user.choices


def require_choice(choice: Choice) -> None:
    if (user := site_user()) and not may_choose(choice):
        raise Forbidden(
            f"nothing was changed: {user.visitor.name} may not choose a job's task, arguments or options; "
            f"ask for {user.needs.get(choice, 'the role admin')}"
        )


def _by_bearer_token() -> Visitor:
    scheme, _, offered = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "bearer" or not offered:
        raise _unauthorized("send a token of this server as a bearer token")
    if person := _people().with_token(offered.strip()):
        return Visitor(person.name, person.role)
    if not _is_right_token(offered):
        _people().check_known()
        raise _unauthorized("this is not a token of this server")
    return Visitor(f"api at {_caller()}", "admin")


def site_user() -> SiteUser | None:
    user: SiteUser | None = g.get("site_user")
    return user


def _site_login() -> SiteLogin | None:
    login: SiteLogin | None = current_app.extensions["jobguard_site_login"]
    return login


def _by_proxy() -> Visitor | None:
    sign_on: ProxySignOn | None = current_app.extensions["jobguard_sign_on"]
    name = sign_on.name(request) if sign_on else ""
    person = _people().named(name) if name else None
    return Visitor(name, person.role if person else "viewer") if name else None


def _by_session() -> Visitor | None:
    if not session.get("signed_in"):
        return None
    if "id" not in session or session["id"] in _ended_sessions():
        session.clear()
        return None
    name = str(session.get("name") or "")
    if mark := session.get("token"):
        person = _people().named(name)
        if person is None:
            _people().check_known()
        if person is None or _mark(person) != mark:
            # The person was removed, or has another token now.
            session.clear()
            return None
        return Visitor(name, person.role)
    return Visitor(f"{name} (shared token)" if name else f"web at {_caller()}", "admin")


def sign_in(token: str, name: str) -> bool:
    """Begin a session if the token is right. `name` counts only with the token that people share."""
    person = _people().with_token(token.strip())
    if person is None and not _is_right_token(token):
        _people().check_known()
        return False
    session.clear()
    session.permanent = True
    session["signed_in"] = True
    session["id"] = secrets.token_hex(16)
    session["name"] = person.name if person else name.strip()[:80]
    if person:
        session["token"] = _mark(person)
    return True


def sign_out() -> None:
    """End the session. Raises JobguardError if that has worked only for this browser's cookie."""
    id = session.get("id")
    session.clear()
    if id:
        _ended_sessions().add(id)


def _ended_sessions() -> EndedSessions:
    ended: EndedSessions = current_app.extensions["jobguard_ended_sessions"]
    return ended


def _mark(person: Person) -> str:
    return person.digest[:16]


def _people() -> People:
    people: People = current_app.extensions["jobguard_people"]
    return people


def _is_right_token(offered: str) -> bool:
    check: TokenCheck = current_app.extensions["jobguard_token"]
    return check.accepts(offered.strip(), _caller())


def _unauthorized(why: str) -> Unauthorized:
    return Unauthorized(why, www_authenticate=WWWAuthenticate("bearer", {"realm": "jobguard"}))


def _reject_forged(asked: Request) -> None:
    """Raise Forbidden for an unsafe request that another site made this browser send."""
    if asked.method in SAFE:
        return
    site = asked.headers.get("Sec-Fetch-Site")
    origin = asked.headers.get("Origin")
    if site is not None:
        ours = site in ("same-origin", "none")
    # Browsers send Sec-Fetch-Site only over TLS and to localhost.
    else:
        ours = origin is not None and urlsplit(origin).netloc == asked.host
    if not ours:
        fix = "set JOBGUARD_WEB_PROXIES, and let the proxy send X-Forwarded-Host"
        raise Forbidden(
            "this request did not come from a page of this server; if a proxy is in front of it, "
            + ("let the proxy pass the header Host on" if _site_login() else fix)
        )


def safe_target(target: str | None) -> str:
    """Return the path to show after sign-in: `target`, or the overview if `target` leads to another host."""
    if target and target.isprintable() and target.startswith("/") and not target.startswith(("//", "/\\")):
        return request.script_root + target
    return url_for("overview.show")


def is_api(asked: Request) -> bool:
    """Whether programs ask for this path, with a bearer token, and not people in a browser."""
    return asked.path.startswith("/api/") or asked.path == "/metrics"


def _caller() -> str:
    return request.remote_addr or "unknown"


# --- the visitor, as the audit log names them -----------------------------------------------------


def by_form() -> Actor:
    return Actor(by=g.visitor.name, via="web", reason=request.form.get("reason", "").strip())


def by_api(reason: str) -> Actor:
    return Actor(by=g.visitor.name, via="api", reason=reason)


def own_key(key: str | None) -> str:
    """Prefix a request's idempotency key with the caller's name, so that callers cannot collide."""
    return f"{g.visitor.name} {key}" if key else ""
