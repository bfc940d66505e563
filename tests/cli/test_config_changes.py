"""Several values change in one transaction, from the command line or from a file."""

import json
import shlex
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from jobguard import Client, Config, observe
from jobguard.inputs.masking import MASK
from tests.harness.config_readers import silent_reader
from tests.harness.stores import eventually

Run = Callable[..., Result]

LOOK = ("--wait", "--timeout", "0.01s")
DSN = "https://0123456789abcdef0123456789abcdef@o1.ingest.sentry.io/5"


def stored(client: Client) -> dict[str, Any]:
    return {entry.key: entry.value for entry in observe.config(client).items}


def apply(run: Run, values: object, *options: str) -> Result:
    return run("config", "apply", "-", *options, input=json.dumps(values))


def test_pairs_are_one_change_whose_part_can_be_rolled_back(client: Client, run: Run) -> None:
    answer = run("config", "set", "db/host=db2", "db/port=6432", "mail/url=a=b", "--reason", "move")
    assert answer.stdout == 'db/host = "db2"\ndb/port = 6432\nmail/url = "a=b"\n'
    assert len({entry.revision for entry in observe.config(client).items}) == 1
    for listing in (("config", "history"), ("audit",)):
        _, *rows = run(*listing).stdout.splitlines()
        assert ["move" in row for row in rows] == [True, False, False]
    run("config", "rollback", "db")
    assert stored(client) == {"mail/url": "a=b"}


def test_arguments_are_pairs_only_if_all_are(client: Client, run: Run) -> None:
    run("config", "set", "query", "a=b")
    run("config", "set", "one=-1")
    for wrong in (
        ["a"],
        ["a", "1", "hunter2"],
        ["a=1", "b=2", "hunter2"],
        ["a=1", "a=2"],
        ["=1"],
        ["a=1", "b=True"],
    ):
        answer = run("config", "set", *wrong)
        assert (answer.exit_code, "hunter2" in answer.stderr) == (2, False), wrong
    assert stored(client) == {"query": "a=b", "one": -1}


def test_set_prints_no_secret_but_get_does(run: Run) -> None:
    key = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----"
    for words in (
        ["db/password", "hunter2"],
        ["db/password=hunter2"],
        ["tls", key],
        [f"tls={key}"],
        ["errors", DSN],
    ):
        for output in ("table", "json"):
            answer = run("config", "set", *words, "-o", output)
            assert "hunter2" not in answer.stdout + answer.stderr
            assert "0123456789" not in answer.stdout
    assert run("config", "get", "tls").stdout == f"{key}\n"
    assert run("config", "get", "errors").stdout == f"{DSN}\n"


def test_a_typing_error_does_not_turn_a_list_into_text(client: Client, run: Run) -> None:
    run("config", "set", "hosts", '["web1"]')
    assert run("config", "set", "hosts", "[web1, web2]").exit_code == 2
    for comment in ("// hosts\n", "# hosts\n", "/* hosts */ "):
        assert run("config", "set", "new", comment + '{"a": 1}').exit_code == 2
    assert run("config", "set", "text", "# Title\nSome words").exit_code == 0
    assert list(stored(client)) == ["hosts", "text"]


@pytest.mark.parametrize(
    ("words", "right"),
    [
        (["db", '{"host": "db2", "password": "hunter2"}'], "db/host=db2 db/password=VALUE"),
        (["/db/host=db2", "a=1"], "db/host=db2 a=1"),
    ],
)
def test_a_key_that_misses_its_reader_is_refused_with_the_right_command(
    client: Client, run: Run, words: list[str], right: str
) -> None:
    silent_reader(client, "web1", type="Database", fields=("host", "password"))
    answer = run("config", "set", *words)
    assert (answer.exit_code, stored(client)) == (2, {})
    assert f"`jobguard config set {right}`" in answer.stderr


def test_a_misplaced_key_may_stay_be_deleted_or_have_a_reader(client: Client, run: Run) -> None:
    assert apply(run, {"db": {"host": "db1"}}).exit_code == 0
    silent_reader(client, "web1", type="Database", fields=("host",))
    assert apply(run, {"db": {"host": "db1"}, "a": 1}).exit_code == 0
    assert "Use whole keys instead: db/host" in apply(run, {"db": {"host": "db2"}}).stderr
    assert run("config", "delete", "db").exit_code == 0
    silent_reader(client, "web2", prefix="")
    assert apply(run, {"db": {"host": "db2"}}).exit_code == 0


def test_an_export_is_masked_and_applies_without_a_change(client: Client, run: Run) -> None:
    values = {
        "db/password": "hunter2",
        "db/url": "postgres://shop:hunter2@db1/shop",
        "mail": {"tls": 1, "password": "hunter2"},
        "text": "5",
        "float": 1.0,
        "yes": True,
        "none": None,
        "empty": "",
        "list": [1, "ü"],
        "big": 2**70,
    }
    apply(run, values)
    client.put(client.key("config", "bare"), "db1")
    exported = run("config", "export")
    assert ("hunter2" in exported.stdout, "no backup" in exported.stderr) == (False, True)
    assert list(json.loads(run("config", "export", "db").stdout)) == ["db/password", "db/url"]
    before = observe.config(client).items
    assert run("config", "apply", "-", input=exported.stdout).stderr == "Nothing differs.\n"
    assert observe.config(client).items == before

    edited = json.loads(exported.stdout) | {"float": 1, "yes": 1, "mail": {"tls": True, "password": MASK}}
    wrong = apply(run, edited | {"db/url": f"postgres://shop:{MASK}@db2/shop"})
    assert (wrong.exit_code, "db/url" in wrong.stderr, observe.config(client).items) == (2, True, before)
    assert apply(run, {"new/password": MASK}).exit_code == 2
    assert apply(run, edited).exit_code == 0
    wanted = values | {"bare": "db1", "float": 1, "yes": 1, "mail": {"tls": True, "password": "hunter2"}}
    assert repr(stored(client)) == repr(dict(sorted(wanted.items())))


def test_apply_previews_prunes_and_prints_what_undoes_only_itself(client: Client, run: Run) -> None:
    first = {"db/host": "db1", "db/old": 1, "dbx": 1, "mail/host": "mx1"}
    apply(run, first)
    second = {"db/host": "db2", "mail/host": "mx2", "db/password": "hunter2"}
    preview = apply(run, second, "--prune", "db", "--dry-run")
    assert stored(client) == first
    assert apply(run, second, "--prune", "").exit_code == 2
    done = apply(run, second, "--prune", "db")
    assert done.stdout == preview.stdout
    assert ("- db/old = 1" in done.stdout, "hunter2" in done.stdout) == (True, False)
    assert stored(client) == second | {"dbx": 1}

    undo = shlex.split(done.stderr.partition("To undo this: jobguard ")[2])
    run("config", "set", "dbx=2", "db/host=db3")
    assert run(*undo).exit_code == 4
    run("config", "set", "db/host=db2")
    for _ in range(2):
        assert run(*undo).exit_code == 0
        assert stored(client) == first | {"dbx": 2}


def test_a_file_that_is_already_applied_is_still_waited_for(client: Client, run: Run) -> None:
    silent_reader(client, "web3")
    values = {"db/host": "db2", "unread": 1}
    assert [apply(run, values, *LOOK).exit_code for _ in range(2)] == [9, 9]
    run("config", "dismiss", "web3")
    silent_reader(client, "web4")
    answer = apply(run, values, *LOOK)
    assert (answer.exit_code, "No known reader reads unread." in answer.stderr) == (0, True)


def test_only_differences_count_towards_the_limit(client: Client, run: Run) -> None:
    values = {f"flags/{number}": number for number in range(100)}
    refused = apply(run, values)
    assert (refused.exit_code, "a file with a part of them" in refused.stderr, stored(client)) == (
        1,
        True,
        {},
    )
    assert apply(run, dict(list(values.items())[:64])).exit_code == 0
    assert apply(run, values).exit_code == 0
    assert stored(client) == values


def test_a_loop_over_the_items_sees_one_revision(client: Client, run: Run) -> None:
    run("config", "set", "db/a=1", "db/b=1")
    with closing(Config("db", client)) as config:
        items = iter(config.items())
        first = next(items)
        run("config", "set", "db/a=2", "db/b=2")
        eventually(lambda: config["b"] == 2)
        assert [first, *items] == [("a", 1), ("b", 1)]


JSON = '{\n  "db/host": "dü",\n  "db/since": "2027-01-05"\n}\n'
TOML = '# production\n"db/host" = "dü"\n"db/since" = 2027-01-05\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(("name", "text"), [("a.json", JSON), ("a.toml", TOML), ("a.txt", JSON), ("a", TOML)])
def test_files_are_read_as_windows_saves_them(
    client: Client, run: Run, tmp_path: Path, name: str, text: str, encoding: str
) -> None:
    (tmp_path / name).write_text(text, encoding, newline="\r\n")
    assert run("config", "apply", str(tmp_path / name)).exit_code == 0
    assert stored(client) == {"db/host": "dü", "db/since": "2027-01-05"}


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (b'{"a": 1,\n"b": hunter2}', 2),
        (b'{"a": 1,\n"b": "hunter2",\n}', 2),
        (b'{"a": 1,\n"b": 1,\n"a": "hunter2"}', 3),
        (b'{"a": 1,\n"b": NaN}', 2),
        (b'{"a": 1,\n"b": "\\ud800"}', 2),
        (b'{"a": 1,\n"b": "\xfc"}', 2),
        (f'{{"a": 1,\n"b": "{MASK.encode().decode("cp437")}"}}'.encode(), 2),
        (b'// production\n{"a": 1}', 1),
        (b'a = 1\ndb/password = "hunter2"', 2),
        (b"a = 1\nb = inf", 2),
        (b"[1, 2]", 1),
        (b"", 1),
    ],
)
def test_a_broken_file_changes_nothing_and_its_line_is_named(
    client: Client, run: Run, content: bytes, line: int
) -> None:
    answer = run("config", "apply", "-", input=content)
    assert (answer.exit_code, stored(client)) == (2, {})
    assert (f"line {line}:" in answer.stderr, "hunter2" in answer.stderr) == (True, False), answer.stderr
