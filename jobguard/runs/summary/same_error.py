"""Decide whether two errors have the same cause, so that the jobs that failed with them share a concern.

"Order 4711 not found" and "Order 4712 not found" have one cause. "HTTP 401" and "HTTP 503" have two.

Ids, times, addresses, row numbers, the paths of URLs and tenants' names differ although the cause is one.
Status codes and error codes are numbers too, but they tell causes apart. If in doubt, keep errors apart,
because a shared concern shows only one.
"""

import re
from functools import lru_cache
from http import HTTPStatus

_STATUS = "|".join(str(status.value) for status in HTTPStatus if status >= HTTPStatus.BAD_REQUEST)
_PARTS = re.compile(
    rf"""
      \b\d{{4}}-\d\d-\d\d[T ][\d:.,]+                                      # a time
    | \b\d+(?:\.\d+){{3}}(?::\d+)?                                         # an IP address
    | \b0x[0-9a-f]+ | \b[0-9a-f]{{8}}(?:-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}  # a memory address, a UUID
    | \b[a-z]{{2,4}}_(?=[a-z]*\d)[a-z\d]{{8,}}\b | (?<=\bid[:=])[ ]?[\w-]+    # an id, such as req_7Xk2Pq9a
    | (?P<code>
        (?:\b(?:http|status|errno|error|sqlstate|signal|exit)|code)[ :=(]{{1,3}}-?\d+
      | \b\d{{3}}[ ](?:client|server)[ ]error                                 # as requests writes it
      | (?-i:\b[A-Z]{{2,5}})-\d{{5}}\b                                     # as in ORA-00942
    )
    | \b(?=[a-f]*\d)[0-9a-f]{{8,}}\b                                       # a digest
    | (?:\b(?:row|line|record|item|offset|position|column|port|pid)|id)[ :=]{{1,2}}\d+
    | (?P<status>(?<![\w./#-])(?:{_STATUS})(?![\w/-]|\.\d))
    | (?<![a-z\d])\d+(?:\.\d+)?                                            # any number outside of a name
    """,
    re.IGNORECASE | re.VERBOSE,
)
_PATH = re.compile(r"(://[^/\s]+|\burl:? )/[^\s'\")]*")
_WORD = re.compile(r"[^\W_]+")
_NAME = re.compile(
    r"""(['"/=]|\b(?:(?:for|of|tenant|customer|account|org) )+)([^\W_][\w-]*)""", re.IGNORECASE
)
_IN_NAME = re.compile(rf"(?<!\d)(?:{_STATUS})(?!\d)")


# Each health check asks about the same errors, so their patterns are cached.
@lru_cache(maxsize=8192)
def error_pattern(error: str, job: str = "") -> str:
    """Return the first line of an error, without the parts that vary from one occurrence to the next.

    A number from the name of the `job` is no status code, as in the errors of a job called "customer-404".
    """
    ids = _IN_NAME.findall(job)

    def unless_code(part: re.Match[str]) -> str:
        return "#" if part[0] in ids else part["code"] or part["status"] or "#"

    return _PARTS.sub(unless_code, _without_tenant(error.partition("\n")[0], job))


def _without_tenant(error: str, job: str) -> str:
    """Leave out words of the job's name, but only where the error uses them as a name: "… for acme"."""
    own = {word.casefold() for word in _WORD.findall(job)}

    def unless_own(name: re.Match[str]) -> str:
        return f"{name[1]}#" if own.issuperset(_WORD.findall(name[2].casefold())) else name[0]

    return _NAME.sub(unless_own, _PATH.sub(r"\1", error))
