"""However a database's address is written, no part of its password is shown."""

import os
import shlex
from collections.abc import Callable
from unittest.mock import patch
from urllib.parse import quote

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobguard import Client
from jobguard.cli.options import SETTING, read_settings
from jobguard.errors import ConfigurationError
from jobguard.inputs.masking import masked, masked_command
from jobguard.settings import Settings

pytestmark = pytest.mark.slow

MARK = "Zq7"
# Each stretch between two awkward characters has the mark, so any part that is shown has it, too.
passwords = st.lists(st.sampled_from("@:/?#&=,; '\"\\%+[]()!$é"), max_size=4).map(
    lambda awkward: MARK + "".join(each + MARK for each in awkward)
)


def encoded(password: str) -> str:
    return quote(password, safe="")


def in_quotes(password: str) -> str:
    return "'{}'".format(password.replace("\\", "\\\\").replace("'", "\\'"))


def escaped(password: str) -> str:
    return password.replace("\\", "\\\\").replace(" ", "\\ ")


Form = tuple[str, Callable[[str], str]]
CORRECT: list[Form] = [
    ("postgres://app:{}@db:5432/shop", encoded),
    ("psql://app:{}@db/shop?sslmode=require&currentSchema=a", encoded),
    ("postgresql+psycopg2://db/shop?user=app&password={}&sslmode=require", encoded),
    ("postgresql://db/shop?user=app&password={}", lambda password: quote(password, safe=",;()!$")),
    ("jdbc:postgresql://db:5432/shop?user=app&password={}", encoded),
    ("host=db user=app password={}", escaped),
    ("password={} host=db", escaped),
    ("host=db password={} dbname=shop", in_quotes),
    ("host = db password = {}", in_quotes),
]
CARELESS = [
    "postgres://app:{}@db:5432/shop",
    "postgres://app:{}@db/shop?sslmod=require",
    "postgress://app:{}@db/shop",
    "postgres:/app:{}@db/shop",
    "postgres//app:{}@db",
    "mysql://app:{}@db/shop",
    "DATABASE_URL=postgres://app:{}@db/shop",
    "jdbc:postgresql://app:{}@db/shop",
    "jdbc:postgresql://db/shop?user=app&password={}",
    "host=db user=app password={}",
    "Host=db;Username=app;Password={}",
]
forms = st.sampled_from([*CORRECT, *((each, str) for each in CARELESS)])


def from_environment(address: str) -> object:
    with patch.dict(os.environ, JOBGUARD_ENDPOINTS=address):
        return Settings.from_environment()


@given(forms, passwords)
@settings(max_examples=600)
def test_an_endpoint_is_kept_or_refused_without_its_password(form: Form, password: str) -> None:
    address = form[0].format(form[1](password))
    for read in (Client, from_environment, lambda text: read_settings({f"{SETTING}endpoints": text})):
        try:
            shown = repr(read(address))
        except ConfigurationError as error:
            shown = str(error)
        assert MARK.lower() not in shown.lower()


@given(st.sampled_from(CORRECT), passwords)
@settings(max_examples=300)
def test_an_error_or_a_command_that_quotes_an_address_is_masked(form: Form, password: str) -> None:
    address = form[0].format(form[1](password))
    assert MARK not in masked(f"OperationalError: cannot connect to {address} (tried twice)")
    assert MARK not in masked_command(shlex.join(["pg_dump", "-d", address]))
