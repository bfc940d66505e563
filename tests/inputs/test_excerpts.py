"""An excerpt of an error has its cause, marks each cut, and has no password's hash."""

import pytest

from jobguard.inputs.excerpts import first_line, without_rows
from jobguard.inputs.masking import MASK, kept_text, masked


@pytest.mark.parametrize(
    ("error", "line"),
    [
        ("KeyError: 'id'", "KeyError: 'id'"),
        ("OSError: no route\n\n", "OSError: no route"),
        ("OSError: no route\r\nto host", "OSError: no route …"),
        ("SyncError: \n  the token has expired\n  at 10:00", "SyncError: the token has expired …"),
        ("OSError: " + "word " * 100, "OSError: " + "word " * 38 + "…"),
        ("OSError: " + "x" * 500, "OSError: " + "x" * 190 + "…"),
        ("", ""),
    ],
)
def test_the_first_line_of_an_error(error: str, line: str) -> None:
    assert first_line(error) == line


def test_a_text_that_is_too_long_to_store_ends_with_a_mark() -> None:
    assert kept_text("x" * 11, 10) == "x" * 9 + "…"


@pytest.mark.parametrize(
    "text",
    [
        "{'password_hash': 'SALT'}",
        "{'password_digest__0': 'SALT'}",
        "{'api_token_1': 'SALT'}",
        "passwordHash=SALT",
        "('zoe', 'pbkdf2:sha256:260000$SALT$0f1e', 7)",
        "('zoe', 'scrypt:32768:8:1$SALT$0f1e', 7)",
        "(zoe, pbkdf2_sha256$870000$SALT$0f1e=, 7)",
        "(zoe, $2b$12$SALT./0f1e, 7)",
        "(zoe, argon2$argon2id$v=19$m=102400,t=2,p=8$SALT$0f1e, 7)",
    ],
)
def test_the_hash_of_a_password_is_masked(text: str) -> None:
    assert MASK in masked(text)
    assert "SALT" not in masked(text)


@pytest.mark.parametrize(
    "text", ["commit_hash: 0f1e", "token_count=7", "it costs $2, or $2a year", "scrypt: no"]
)
def test_other_values_stay_readable(text: str) -> None:
    assert masked(text) == text


@pytest.mark.parametrize(
    ("detail", "shown"),
    [
        ("LINE 1: ...VALUES ('zoe')\n     ^\nHINT:  Cast it.", "LINE 1: [left out]\nHINT:  Cast it."),
        ('CONTEXT:  COPY customer, line 1: "a\nzoe"', "CONTEXT:  [values left out]"),
        (
            "Key (lower(a), b)=(a (b)\n, zoe) already exists.",
            "Key (lower(a), b)=[values left out] already exists.",
        ),
        (
            'Key (a)=(zoe) is not present in table "b".',
            'Key (a)=[values left out] is not present in table "b".',
        ),
        ("Key (a)=(zoe) conflicts with existing key (a)=(zoe).", "Key (a)=[values left out]"),
        ("Key (a)=(zoe…", "Key (a)=[values left out]"),
    ],
)
def test_the_values_that_postgresql_quotes_are_left_out(detail: str, shown: str) -> None:
    error = f"DataError: no\n{detail}"
    assert without_rows(error) == without_rows(without_rows(error)) == f"DataError: no\n{shown}"
    assert "zoe" not in without_rows(repr(error))


@pytest.mark.parametrize(
    ("detail", "kept"),
    [
        (
            "DETAIL:  Schlüssel »(lower(a), b)=(zoe, 7)« existiert bereits.",
            "DETAIL:  Schlüssel »(lower(a), b)=",
        ),
        ('ПОДРОБНОСТИ:  Ключ "(a)=(x\nzoe)" уже существует.', 'ПОДРОБНОСТИ:  Ключ "(a)='),
        ("DETAIL:  (a)=(zoe) 키가 이미 있습니다.", "DETAIL:  (a)="),
        ("DÉTAIL : La ligne en échec contient (7, zoe).", "DÉTAIL : La ligne en échec contient "),
        ("DETAIL:  失敗した行は(7, zoe)を含みます", "DETAIL:  失敗した行は"),
    ],
)
def test_these_values_are_left_out_in_any_language(detail: str, kept: str) -> None:
    error = f"IntegrityError: no\n{detail}"
    assert (
        without_rows(error)
        == without_rows(without_rows(error))
        == f"IntegrityError: no\n{kept}[values left out]"
    )
    assert "zoe" not in without_rows(repr(error))


@pytest.mark.parametrize(
    "error",
    [
        "ValueError: (rows, columns)=(3, 4)",
        "deadlock\nDETAIL:  Process 7 waits for a lock on tuple (0,1).",
        "cannot drop type t\nDETAIL:  function f(integer, t) depends on type t\nHINT:  Use CASCADE.",
    ],
)
def test_other_brackets_stay(error: str) -> None:
    assert without_rows(error) == error
