"""Secrets in arguments and in error texts are hidden from people who may look at a schedule."""

import re
import shlex
from datetime import date
from pathlib import Path
from subprocess import CalledProcessError, TimeoutExpired
from typing import Any

import pytest

from jobguard.inputs.masking import (
    ERROR_TEXT_MAX,
    MASK,
    error_text,
    is_masked,
    kept_text,
    masked,
    masked_command,
    masked_output,
    restored,
    value_text,
)
from jobguard.inputs.tracebacks import TRACEBACK_MAX, described


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("redis://app:hunter2@db:6379/0 refused", f"redis://app:{MASK}@db:6379/0 refused"),
        ("redis://:p@ss@db refused", f"redis://:{MASK}@db refused"),
        ("user=ann password=hunter2, host=db", f"user=ann password={MASK}, host=db"),
        ("{'api_key': 'x y', 'to': 'all'}", f"{{'api_key': {MASK}, 'to': 'all'}}"),
        ('{"db_password":"a\\nb","n":1}', f'{{"db_password":{MASK},"n":1}}'),
        ("GET /?access_token=abc&page=2", f"GET /?access_token={MASK}&page=2"),
        ("Authorization: Basic YW5uOng=", f"Authorization: {MASK}"),
        ("sent Bearer eyJ0eXAi.x1 to it", f"sent Bearer {MASK} to it"),
        ("KeyError: 'token'", "KeyError: 'token'"),
        ("cat: /etc/passwd: Permission denied", "cat: /etc/passwd: Permission denied"),
        ("open /run/api-token: no such file or directory", "open /run/api-token: no such file or directory"),
        ("password: Permission1", f"password: {MASK}"),
        ("http://db:6379/path?to=a@b", "http://db:6379/path?to=a@b"),
        ("the bearer of this is well", "the bearer of this is well"),
    ],
)
def test_a_text(text: str, shown: str) -> None:
    assert masked(text) == shown
    assert masked(shown) == shown


def test_arguments_by_their_names_and_as_texts() -> None:
    said = {"to": "all", "PASSWORD": "x", "login": {"token": 7, "at": "db://u:x@h"}, "secrets": ["a", "b"]}
    shown = {
        "to": "all",
        "PASSWORD": MASK,
        "login": {"token": MASK, "at": f"db://u:{MASK}@h"},
        "secrets": MASK,
    }
    assert masked(said) == shown
    assert masked([said, 1, None]) == [shown, 1, None]
    assert masked({"routing_key": "mail", "token": None}) == {"routing_key": "mail", "token": None}


@pytest.mark.parametrize(
    ("changed", "meant"),
    [
        ({"to": "ann", "token": MASK}, {"to": "ann", "token": "t1"}),
        ({"token": "t2"}, {"token": "t2"}),
        ({"deep": [{"key": MASK}, f"db://u:{MASK}@h"]}, {"deep": [{"key": 1}, "db://u:x@h"]}),
        ({"other": MASK}, {"other": MASK}),  # of nothing that is kept: refused further on
    ],
)
def test_a_value_that_is_sent_back_as_shown_keeps_its_secrets(changed: Any, meant: Any) -> None:
    kept = {"to": "all", "token": "t1", "deep": [{"key": 1}, "db://u:x@h"]}
    assert restored(changed, kept) == meant


EU = {"user": "eu", "password": "of eu"}
US = {"user": "us", "password": "of us"}
PORT = {"port": 25}


@pytest.mark.parametrize(
    ("stored", "meant"),
    [
        ([EU, US], [US]),
        ([EU, US], [US, EU]),
        ([EU, US], [PORT, EU, US]),
        ([EU, US], [EU, US | PORT]),
        ([[EU, US], 1], [[US], 2]),
        (["db://u:x@one", "db://u:y@two"], ["db://u:y@two"]),
        (["db://u:x@h", "db://u:y@h", 1], ["db://u:x@h", "db://u:y@h", 2]),
        ({"main": EU, "spare": US}, {"main": EU | PORT, "spare": US | PORT}),
    ],
)
def test_a_secret_stays_with_its_item(stored: Any, meant: Any) -> None:
    assert restored(masked(meant), stored) == meant


@pytest.mark.parametrize(
    ("stored", "meant"),
    [
        ([EU, US], [US | PORT]),
        ([EU, US], [US | PORT, EU | PORT]),
        ([EU, US], [US, {"user": "new", "password": "unknown"}]),
        (["db://u:x@h", "db://u:y@h"], ["db://u:y@h"]),
        ({"main": EU, "spare": US}, {"main": US, "spare": EU}),
    ],
)
def test_a_mask_that_could_stand_for_another_secret_is_not_restored(stored: Any, meant: Any) -> None:
    assert is_masked(restored(masked(meant), stored))


def test_an_error_is_cut_and_masked() -> None:
    assert error_text(ValueError("token=abc")) == f"ValueError: token={MASK}"
    assert len(error_text(ValueError("x" * 10 * ERROR_TEXT_MAX))) == ERROR_TEXT_MAX
    assert error_text(ValueError("token " * 100_000))  # in no time worth mentioning


def test_a_traceback_begins_in_the_tasks_own_code_and_has_no_secrets() -> None:
    def connect() -> None:
        raise ValueError("password=hunter2 is wrong")

    ours: dict[str, Any] = {"__name__": "jobguard.celery.task.guard", "body": connect}
    exec("def call(): body()", ours)
    with pytest.raises(ValueError, match="is wrong") as caught:
        ours["call"]()
    caught.value.__traceback__ = caught.tb.tb_next
    told, _ = described(caught.value)
    assert "in connect" in told
    assert "in call" not in told
    assert told.endswith(f"ValueError: password={MASK} is wrong\n")
    assert len(described(ValueError("x" * 10 * TRACEBACK_MAX))[0]) <= TRACEBACK_MAX


class Hostile(dict[str, int]):
    def __repr__(self) -> str:
        raise AssertionError

    items = __iter__ = __str__ = __repr__  # type: ignore[assignment]


def test_any_value_can_be_shown_without_calling_its_code() -> None:
    rows = (each for each in "ab")
    value = {"a": Hostile(secret=1, n=2), 3: (rows, 10**5000, date(2026, 1, 2), "\udcff", None), (): b""}
    assert value_text(value, 200) == (
        f'{{"a":{{"secret":"{MASK}","n":2}},3:[<generator>,<int>,"2026-01-02","\\\\udcff",null],…:<bytes>}}'
    )
    assert list(rows) == ["a", "b"]


def test_a_large_or_endless_value_is_cut() -> None:
    endless: list[object] = []
    endless += [endless] * 1000
    for value in (endless, "x" * 10**6, dict.fromkeys(range(10**4))):
        assert (len(text := value_text(value, 100)), text[-1]) == (100, "…")


def test_an_error_without_a_text_can_be_stored() -> None:
    assert error_text(ValueError(Hostile())) == "ValueError: (its text cannot be shown)"


@pytest.mark.parametrize(
    "command",
    [
        "backup --password <s> --all",
        "backup --db-pass=<s,t&u> --all",
        "backup '--password=<s t>' --all",
        "backup --api-key <'s t'> --all",
        "backup -p<S3cret> --all",
        "/usr/bin/mysqldump -u root -p<secret> shop",
        "nice mariadb -p<1234> shop",
        "sshpass -p <secret> ssh -p 22 db1",
        "mongodump -u root -p <secret>",
        "docker login -u ada -p <secret> example.org",
        "redis-cli -a <secret> save",
        "curl -u ada:<secret> https://example.org",
        "curl --user=ada:<s:t> https://example.org",
        "curl -fsu ada:<secret> https://example.org",
        "curl -uada:<secret> https://example.org",
        "smbclient -U ada%<secret> //files/share",
        "openssl enc -pass <pass:secret>",
        "env PGPASSWORD=<secret> DB_PASS=<secret> SECRET_KEY=<secret> backup",
        "psql postgres://ada:<secret>@db1/shop",
        "sh -c 'mysqldump -p<secret> shop|gzip; curl -u ada:<secret>'",
        """sh -c 'mysqldump -p<'"'"'s t'"'"'> shop'""",
        "mysql -p shop",
        "psql --no-password shop --password-file /etc/shop --bypass cache",
        "find . -print -perm 600; mkdir -pv a; ssh -p22 db1; docker run -u 1000:1000 -p 80:80 app",
        "sh -c 'echo \"it is'",
    ],
)
def test_passwords_on_a_command_line_are_masked(command: str) -> None:
    """Each secret stands in angle brackets."""
    given, expected = re.sub("[<>]", "", command), re.sub("<.*?>", MASK, command)
    shown = masked_command(shlex.join(shlex.split(given)) if "&" in given else given)
    assert shown.replace("'", "") == expected.replace("'", "")
    assert masked_command(shown) == shown


def test_a_command_keeps_its_end_after_a_quote_that_would_open_a_secret_in_a_text() -> None:
    assert masked_command('grep "^token="; backup north').endswith("; backup north")


@pytest.mark.parametrize(
    "command",
    [
        ["backup", "--user", "shop", "--password", "s3cret", "orders"],
        ("backup", "--api-key", 'it\'s a "s3cret"', "orders"),
        [Path("/usr/bin/mysqldump"), "-ps3cret", "orders"],
        [b"redis-cli", b"-a", b"s3cret", b"orders"],
        ["sh", "-c", "set -e\ncurl -u 'shop:a s3cret' \"orders\""],
        "mysqldump -ps3cret orders",
        "set -e\nbackup --password 'a s3cret' orders",
    ],
    ids=repr,
)
def test_a_failed_command_is_quoted_without_its_password(command: Any) -> None:
    errors = CalledProcessError(1, command), CalledProcessError(-9, command), TimeoutExpired(command, 5)
    for error in errors:
        wrapped = RuntimeError(f"the backup failed: {error}"), RuntimeError(f"retry after {error!r}")
        for text in (*map(error_text, (error, *wrapped)), described(error)[0], masked_output(str(error))):
            assert "s3cret" not in text
            assert MASK in text
            assert "orders" in text


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("Command '['a', '--token', 'x']' died", f"Command '['a', '--token', '{MASK}']' died"),
        ("Command 'a --token x' returned 1.", f"Command 'a --token {MASK}' returned 1."),
        ("Command: 'a --token x'\n\nExit code: 1", f"Command: 'a --token {MASK}'\n\nExit code: 1"),
        ("  RAN: /bin/a --token x\n  STDOUT:", f"  RAN: /bin/a --token {MASK}\n  STDOUT:"),
        ("Command '['a', '--token', 'the text was cu", f"Command '['a', '--token', '{MASK}'"),
    ],
)
def test_the_rest_of_a_quoted_command_stays(text: str, shown: str) -> None:
    assert kept_text(text) == shown
    assert kept_text(shown) == shown


@pytest.mark.parametrize(
    "text",
    [
        "Command '['find', '.', '-print', '-p22']' returned non-zero exit status 1.",
        "Command 'ls -l' timed out after 5 seconds",
        "cannot order by ['-price', '-published_at']",
        "the --password option is required",
    ],
)
def test_a_text_with_options_but_no_password_is_kept(text: str) -> None:
    assert kept_text(text) == text
