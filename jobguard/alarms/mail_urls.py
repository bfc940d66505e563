"""Read the login of a mail URL as people type it.

In mailtos://jobs@example.org:a/b@smtp.example.org:587, Apprise would take "example.org:a" for the host. So
the login is percent-encoded first. It ends at the first "@" after which a host follows.

Invariant: a URL in which Apprise finds its host stays as it is, also if its path has recipients.
"""

import re
from urllib.parse import quote

_HOST = r"(?:[\w.%-]*|\[[\w:.%]+\])(?::\d+)?"
# No recipient has a port. So a path that ends with one is the rest of a password, and the real host.
_RECIPIENTS = r"(?:/(?![^?]*@[\w.-]+:\d+(?:[/?]|\Z))[^?]*)?"
_MAIL_URL = re.compile(rf"(mailtos?://)(?:([^?]*?)@)??({_HOST}{_RECIPIENTS}(?:\?.*)?)")
_RESERVED = re.compile(r"[@/#:\[\]\\]")


def with_encoded_login(url: str) -> str:
    match = _MAIL_URL.fullmatch(url)
    if not match or not match[2]:
        return url
    scheme, login, rest = match.groups()
    return f"{scheme}{':'.join(map(_encoded, login.split(':', 1)))}@{rest}"


def _encoded(text: str) -> str:
    return _RESERVED.sub(lambda character: quote(character[0], safe=""), text)
