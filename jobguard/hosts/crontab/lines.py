"""Split a crontab into lines as cron does, and tell its entries from settings and comments.

`MAILTO=ops` is a setting. `0 2 * * * ./backup` is an entry, with the times `0 2 * * *` and a command.
"""

import re
from collections.abc import Iterable

# cron knows no other blanks.
BLANKS = " \t"
_LINE = re.compile(r"(?P<times>-?@\w+|(?:[^ \t]+[ \t]+){4}[^ \t]+)(?P<gap>[ \t]+)(?P<command>[^ \t].*)")
SETTING_LINE = re.compile(r"""(?P<name>\w+)[ \t]*=[ \t]*["']?(?P<value>[\w/.:+-]*)""")


def setting_names(crontab: str) -> set[str]:
    return {
        setting["name"] for line in lines_of(crontab) if (setting := SETTING_LINE.match(line.lstrip(BLANKS)))
    }


def lines_of(crontab: str) -> Iterable[str]:
    """Split as cron does. `splitlines` also splits at a form feed, which would end a comment early."""
    # A file without any newline may have been saved with bare carriage returns.
    line_end = "\r\n" if "\n" in crontab else "\r"
    return crontab.replace(line_end, "\n").removesuffix("\n").split("\n") if crontab else ()


def entry_of(line: str) -> re.Match[str] | None:
    """Return the times and the command of a line; None for a comment or a setting."""
    line = line.strip(BLANKS)
    return None if line.startswith("#") or SETTING_LINE.match(line) else _LINE.fullmatch(line)
