"""Recognise the errors of a connection for which "check that the server is up" is the wrong advice.

Only their texts are left when they are reported: libpq gives a failed login no code, and beats store their
errors as text. So this looks for the servers' own phrases.

Invariant: the answer only chooses the words of a message. It decides nothing about a run or an alarm.
"""

import re

_REFUSED_PASSWORD = re.compile(
    # These are PostgreSQL, PgBouncer, our store and etcd; Redis in four ways; RabbitMQ.
    r"authentication failed|no password supplied"
    r"|invalid username-password pair|invalid password|authentication required|NOAUTH"
    r"|login was refused",
    re.IGNORECASE,
)
# These are from `etcd.tls.explained`, for the other side's certificate and for our own.
_EXPIRED_CERTIFICATE = re.compile(r"certificate (of \S+ )?has expired|certificate expired")


def is_refused_password(error: str) -> bool:
    return _REFUSED_PASSWORD.search(error) is not None


def is_expired_certificate(error: str) -> bool:
    return _EXPIRED_CERTIFICATE.search(error) is not None
