"""Shorten an error for the places that have no room for all of it, or that many people read.

Sentences, lists and cards quote an error's first line. An alarm has its other lines, too, but no rows of a
database. Only a run's own page and `runs show` have the whole error.

Invariant: an excerpt has a mark wherever something was left out.
"""

import re

MARK = "…"
_FIRST_LINE_MAX = 200

# SQLAlchemy appends the statement, its parameters and a link. The error may have been cut before the link.
_STATEMENT = re.compile(
    r"\[(?:SQL|parameters): .*?(?:\(Background on this error at: \S+\)|\Z)",
    re.DOTALL,
)
_END = r"(?=\[statement left out\]|\Z)"
# PostgreSQL quotes all values of a row that violates a constraint, or those of its key.
_FAILING_ROW = re.compile(rf"([Ff]ailing row contains )\(.*?{_END}", re.DOTALL)
_KEY = re.compile(
    rf"(Key \([^\n=]{{1,500}}\)=)\(.*?"
    rf"(?:\) (?=already exists|is not present|is still ref|is duplicated)|{_END})",
    re.DOTALL,
)
# The server may translate those sentences, and the driver their label. Only the brackets stay the same.
_DETAIL = (
    r"(?:(?:\n|\\n)(?:D[EÉ]T{1,2}A[A-Z]{2,3}|ПОДРОБНОСТИ|ДЕТАЛІ|დეტალი|상세정보|描述|詳情|详情) ?:|'D':) "
    r"(?![^\n]{0,700}\[values left out\])[^\n(]{0,200}"
)
_TRANSLATED_KEY = re.compile(rf"({_DETAIL}\([^\n=]{{1,500}}\)=)\(.*?{_END}", re.DOTALL)
# Brackets directly after a name, as in `f(integer, text)`, hold no row.
_TRANSLATED_ROW = re.compile(rf"({_DETAIL})(?<![A-Za-z0-9_])\([^)]{{0,200}}, .*?{_END}", re.DOTALL)
# It also quotes the statement's line, above a caret. In an error's repr, the line breaks are escaped.
_LINE = re.compile(r"((?:\n|\\n)LINE \d+: ).*(?:\n *\^)?")
# These come last, and may have a statement, its parameters, or a row of COPY.
_CONTEXT = re.compile(rf"((?:\n|\\n)(?:CONTEXT|QUERY):  ).*?{_END}", re.DOTALL)


def cut(text: str, longest: int) -> str:
    return text if len(text) <= longest else text[: longest - 1] + MARK


def without_rows(error: str) -> str:
    """Leave out the statement and the values that a database's error quotes, because they may be personal."""
    error = _STATEMENT.sub("[statement left out]", error)
    error = _LINE.sub(r"\1[left out]", error)
    for quoting in (_FAILING_ROW, _KEY, _TRANSLATED_KEY, _TRANSLATED_ROW, _CONTEXT):
        error = quoting.sub(r"\1[values left out] ", error)
    return error.rstrip()


def first_line(error: str) -> str:
    """Return the start of an error, up to the end of a line or a word. A line that ends in ":" continues."""
    line, *rest = [line.strip() for line in without_rows(error).splitlines() if line.strip()] or [""]
    if rest and line.endswith(":"):
        line = f"{line} {rest.pop(0)}"
    if len(line) > _FIRST_LINE_MAX:
        last_space = line.rfind(" ", _FIRST_LINE_MAX // 2, _FIRST_LINE_MAX)
        return f"{line[:last_space]} {MARK}" if last_space > 0 else cut(line, _FIRST_LINE_MAX)
    return f"{line} {MARK}" if rest else line
