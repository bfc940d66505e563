"""Read lists of endpoints, take the user and password out of URLs, and say who can reach them.

A database's URL keeps its user, because a database may need no password.

Invariant: the password is taken out before URLs are checked, kept or printed. No error here contains a URL.
"""

import re
from collections.abc import Iterable
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import quote, unquote, urlsplit

from jobguard.errors import ConfigurationError
from jobguard.inputs.variables import variable

AROUND = " \t\r\n\"'"
# A JSON list, perhaps without quotes, which a shell may have removed. `[::1]` is an address.
_LIST = re.compile(r"""\[(\s*|\s*["'h].*)\]""", re.DOTALL)
# A space separates URLs only where it cannot be a part of a password.
_BETWEEN = re.compile(r",|\s+(?=https?://|[^@]*$)")

# The schemes of libpq, dj-database-url, django-environ and SQLAlchemy.
_DATABASE = re.compile(
    r"(?:prometheus_)?(?:postgres(?:ql)?|pg?sql|postgis|timescale(?:gis)?)(?:\+\w+)?://", re.IGNORECASE
)
DATABASE_SCHEME = "postgresql://"
# A password may have a bare ? or @, and so may the parameters. These are known by their names.
_PARAMETERS = re.compile(r"\?(?=(?:\w+=[^&@]*&)*(?:user|password|host|options|application_name|ssl\w+)=)")
_HOST = r"(?:\[[\w:.%]*\]|[^\s:/,\[\]]*)(?::\d*)?"
_HOSTS_AND_NAME = re.compile(rf"{_HOST}(?:,{_HOST})*(?:/[^/:]*)?")
# These tune a library's own connections. None of them chooses a server, a database or a schema.
_OF_OTHER_LIBRARIES = re.compile(
    r"atomic_requests|autocommit|conn_max_age|conn_health_checks|disable_server_side_cursors|engine"
    r"|isolation_level|server_side_binding|prepare_threshold|prepared_statements|encoding|charset|reconnect"
    r"|(?:prepared_)?statement_cache_size|async_fallback|pool|pool_timeout|connection_limit|pgbouncer|supa",
    re.IGNORECASE,
)
_SCHEMA = re.compile(r"(?:currentSchema|schema|search_path)=(.*)")
# This finds a schema among the options for the server.
_SEARCH_PATH = re.compile(r"search[_-]path=(\S*)")
_PASSWORD = re.compile(r"(?:passw(?:or)?d|pwd)\s*=", re.IGNORECASE)
_NO_NODE = re.compile(r"\w+\s*=|=|jdbc:|(?:postg|pg?sql)[\w+]*:?/", re.IGNORECASE)
# Kubernetes leaves $(NAME) as it is if the variable is defined later, or comes from elsewhere.
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)\}|\((\w+)\))")
# django-environ reads the folder of a socket where the host would be, as Cloud SQL's manual writes it.
_SOCKET_AND_NAME = re.compile(r"/(/[^?]+)(/[^/?]+)")
_DATABASE_FORM = "postgres://user:password@host:port/name"


class UrlLogin(NamedTuple):
    # These URLs are without their login.
    urls: tuple[str, ...]
    username: str | None = None
    password: str | None = None

    def completing(
        self, username: str | None, password: str | None, file: object
    ) -> tuple[str | None, str | None]:
        """Return the user and password to log in with. Those that were set apart from the URLs come first."""
        if password is not None or file is not None:
            return username or self.username, password
        if self.password is not None and username in (None, self.username):
            return self.username, self.password
        return username, None


def split_login(urls: Iterable[str]) -> UrlLogin:
    """Separate the endpoints from the login that they have. Raises ValueError if that is not safe."""
    urls = tuple(urls)
    if any(map(is_database, urls)):
        if len(urls) > 1 or re.search(r"[,\s][\"']?\w+://", urls[0]):
            raise ValueError("a database's URL must be the only endpoint")
        return _split_database_login(urls[0])
    if wrong := [url for url in urls if not _may_be_node(url)]:
        has_no_secret = len(urls) == 1 and re.fullmatch(r"[a-z+]+://[\w.-]+", wrong[0])
        raise ValueError(
            f"write a database's address as {_DATABASE_FORM}, with nothing before it, and a node's as "
            f"http://host:port{f', not {wrong[0]!r}' if has_no_secret else ''}"
        )
    return _split_login_of_nodes(urls)


def _split_login_of_nodes(urls: Iterable[str]) -> UrlLogin:
    parts = [_parts(url) for url in urls]
    logins = {login for _, login, _ in parts if login}
    # A comma in a password has cut its URL in two, so a part of the password looks like a host.
    has_login_without_scheme = any(login and not scheme for scheme, login, _ in parts)
    is_cut = has_login_without_scheme and not all(login for _, login, _ in parts)
    if len(logins) > 1 or is_cut:
        raise ValueError("all endpoints must have the same user and password; write a comma in them as %2C")
    username, colon, password = next(iter(logins), "").partition(":")
    clean = tuple(scheme + host for scheme, _, host in parts)
    return UrlLogin(clean, unquote(username) or None, unquote(password) if colon else None)


def is_database(url: str) -> bool:
    """Whether the URL names a PostgreSQL database, and not a node."""
    return _DATABASE.match(url) is not None


def _may_be_node(url: str) -> bool:
    """False for a mistyped URL, JDBC's, or libpq's `host=… password=…`. Their passwords cannot be found."""
    scheme, _, host = _parts(url)
    if scheme:
        return scheme.lower() in ("http://", "https://") and not _PASSWORD.search(host)
    return not (_NO_NODE.match(url) or _PASSWORD.search(url) or re.search(r"=|/.", host))


def _split_database_login(url: str) -> UrlLogin:
    """Take the password out of a database's URL, and write the rest as libpq reads it."""
    address, *query = _PARAMETERS.split(url.partition("://")[2], maxsplit=1)
    login, _, place = address.rpartition("@")
    place, *other_query = place.split("?", 1)
    parameters = _for_libpq(pair for text in (*other_query, *query) for pair in text.split("&") if pair)
    if login and (socket := _SOCKET_AND_NAME.fullmatch(place)):
        place = quote(socket[1], safe="") + socket[2]
    if not _HOSTS_AND_NAME.fullmatch(place):
        raise ValueError(f"a database's URL must be of the form {_DATABASE_FORM}")
    if "sslpassword" in parameters:
        raise ValueError("sslpassword would be shown with the database's URL: put it into a service file")
    username, _, password = login.partition(":")
    username = unquote(parameters.pop("user", username))
    password = unquote(parameters.pop("password", password))
    user = f"{quote(username, safe='')}@" if username else ""
    rest = "&".join(f"{name}={value.replace('@', '%40')}" for name, value in parameters.items())
    clean = f"{DATABASE_SCHEME}{user}{place}{'?' if rest else ''}{rest}"
    if _PASSWORD.search(unquote(clean)):
        raise ValueError(f"the password is in the wrong place: write the URL as {_DATABASE_FORM}")
    return UrlLogin((clean,), username or None, password or None)


def _for_libpq(pairs: Iterable[str]) -> dict[str, str]:
    """Read the parameters of a URL, also in the spellings of other libraries. They stay percent-encoded."""
    parameters: dict[str, str] = {}
    hosts = []
    for name, equals, value in (pair.partition("=") for pair in pairs):
        if _OF_OTHER_LIBRARIES.fullmatch(name):
            continue
        # The error does not quote the parameter, because it may be the rest of a password.
        if not equals:
            raise ValueError("each parameter of a database's URL needs a value; write & in a password as %26")
        # asyncpg says `ssl` for `sslmode`.
        if name == "ssl":
            name = "sslmode"
            value = {"true": "require", "false": "disable"}.get(value.lower(), value)
        elif name == "options":
            value = re.sub(r"(?<=-c)\+|\+(?=-[c-])| ", "%20", value).replace("=", "%3D")
        elif name == "host":
            hosts.append(re.fullmatch(r"([\w.-]+):(\d+)", unquote(value)) or (None, value, ""))
        parameters[name] = value
    # SQLAlchemy writes several hosts as host=a:5432&host=b:5433.
    if hosts:
        parameters["host"] = ",".join(host[1] for host in hosts)
        if any(host[2] for host in hosts):
            parameters["port"] = ",".join(host[2] or parameters.get("port", "") for host in hosts)
    return parameters


def without_schema(url: str) -> str:
    """Return a database's URL without the parameters that name a schema. libpq does not know them."""
    address, _, query = url.partition("?")
    kept = "&".join(pair for pair in query.split("&") if not _SCHEMA.fullmatch(pair))
    return f"{address}?{kept}" if kept else address


def ignored_schema(url: str, namespace: str) -> str:
    """Return a warning if a URL names a schema, as if that kept environments apart. Otherwise empty."""
    pairs = map(unquote, url.partition("?")[2].split("&"))
    names = (match[1] for pair in pairs if (match := _SCHEMA.fullmatch(pair) or _SEARCH_PATH.search(pair)))
    schema = next(names, "").partition(",")[0]
    if namespace != "default" or schema in ("", "public"):
        return ""
    return (
        f"the database's URL names the schema {schema!r}, but jobguard always uses the schema jobguard. So "
        "all environments in this database share their jobs and locks, unless their namespaces differ"
    )


def without_login(url: str) -> str:
    scheme, _, host = _parts(url)
    return scheme + host


def _parts(url: str) -> tuple[str, str, str]:
    # This does not use urlsplit, which takes a password with a slash or a question mark for host and path.
    name, separator, rest = url.partition("://")
    scheme, rest = (name + separator, rest) if separator and name.isalnum() else ("", url)
    login, _, host = rest.rpartition("@")
    return scheme, login, host


def endpoint_urls(value: str | Iterable[object]) -> tuple[str, ...]:
    """Read the URLs of nodes from a list, or from a text with commas or spaces between them.

    It removes the quotes that Docker's --env-file leaves around a value, and the brackets of a JSON list.
    Raises ConfigurationError if there is no URL.
    """
    text = (value if isinstance(value, str) else ",".join(map(str, value))).strip(AROUND)
    if listed := _LIST.fullmatch(text):
        text = listed[1]
    # A database's URL is not split, because it may have commas between hosts or in its password.
    if is_database(whole := text.strip(AROUND)):
        return (whole,)
    urls = tuple(url for piece in _BETWEEN.split(text) if (url := piece.strip(AROUND)))
    if not urls:
        raise ConfigurationError("at least one endpoint is needed, such as http://127.0.0.1:2379")
    return urls


def configured_urls(value: str | Iterable[object]) -> tuple[str, ...]:
    """Read the setting `endpoints`, where `$DATABASE_URL` stands for that variable.

    Platforms change that variable at a failover or for a new password, so a copy of it would become wrong.
    Raises ConfigurationError.
    """
    urls = endpoint_urls(value)
    if len(urls) > 1 or not (named := _VARIABLE.fullmatch(urls[0])):
        return urls
    name = "".join(named.groups(""))
    if (text := variable(name)) is None:
        raise ConfigurationError(f"the variable {name} is not set; give it to this process, too")
    if _VARIABLE.fullmatch(text):
        raise ConfigurationError(f"the variable {name} must have a URL, and not the name of another variable")
    return endpoint_urls(text)


def endpoints_and_login(value: str | Iterable[object]) -> UrlLogin:
    """Read the URLs of nodes, and take out the user and password. Raises ConfigurationError."""
    urls = endpoint_urls(value)
    try:
        return split_login(urls)
    except ValueError as error:
        raise ConfigurationError(str(error)) from None


def is_loopback(url: str) -> bool:
    """Whether only this host can reach the URL."""
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
