"""Decide whether two errors have the same cause, so that the jobs that failed with them share a concern.

Ids, times, addresses and row numbers differ although the cause is the same. Status codes and error codes are
numbers too, but they tell causes apart. If in doubt, keep errors apart: a shared concern shows only one.
"""

import re
from functools import lru_cache
from http import HTTPStatus

_STATUS = "|".join(str(each.value) for each in HTTPStatus if each >= HTTPStatus.BAD_REQUEST)
_PARTS = re.compile(
    rf"""
      \b\d{{4}}-\d\d-\d\d[T ][\d:.,]+                                      # a time
    | \b\d+(?:\.\d+){{3}}(?::\d+)?                                         # an IP address
    | \b0x[0-9a-f]+ | \b[0-9a-f]{{8}}(?:-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}  # a memory address, a UUID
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
_IN_NAME = re.compile(rf"(?<!\d)(?:{_STATUS})(?!\d)")


def essence(error: str, job: str = "") -> str:
    """Return the first line of an error, without the parts that vary from one occurrence to the next.

    A number from the name of the `job` is no status code, as in the errors of a job called "customer-404".
    """
    return _essence(error, frozenset(_IN_NAME.findall(job)))


@lru_cache(maxsize=8192)  # each look at the jobs asks about the same errors
def _essence(error: str, ids: frozenset[str]) -> str:
    def unless_code(part: re.Match[str]) -> str:
        return "#" if part[0] in ids else part["code"] or part["status"] or "#"

    return _PARTS.sub(unless_code, error.partition("\n")[0])
