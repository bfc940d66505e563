"""A service gets each message once and readable, from a URL as people type it."""

import json
import socket
import subprocess
import sys
from datetime import UTC, datetime
from typing import Any
from unittest import mock
from urllib.parse import unquote

import pytest
import requests
from msgspec.structs import replace

from jobguard.alarms import services as module
from jobguard.alarms.call_url import NotTaken
from jobguard.alarms.mail_urls import with_encoded_login
from jobguard.alarms.message_text import Writer
from jobguard.alarms.services import services
from tests.alarms.stand_ins import DISCORD, KEY
from tests.harness.mailbox import Mailbox
from tests.harness.patience import PATIENCE_S

LINK = "https://jobs.example.org/runs/MjAyNi0xMi0yNFQwMjozMDowMFogZGlnZXN0"
MESSAGE = Writer("default", None).about_store("app1", "connection refused", datetime.now(UTC))


@pytest.fixture
def posted(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The bodies of all requests. None leaves this process."""
    bodies = []

    def send(_: object, request: Any, **how: Any) -> requests.Response:
        bodies.append(request.body)
        answer = requests.Response()
        answer.status_code = 200
        answer._content = b"{}"
        return answer

    monkeypatch.setattr(requests.Session, "send", send)
    return bodies


@pytest.mark.parametrize("user", ["jobs", "jobs@example.org"])
@pytest.mark.parametrize("password", ["plain", "a/b", "a#b", "a@b", "a:b", "a@b/c#d", "12/b", "a[b", "a+b/="])
def test_a_mail_login_works_as_it_is_typed(user: str, password: str) -> None:
    (mail,) = services([f"mailtos://{user}:{password}@127.0.0.1:587?from=a@example.org&to=b@example.org"])
    plugin = mail._plugin
    assert (plugin.smtp_host, plugin.port, plugin.user, plugin.password) == ("127.0.0.1", 587, user, password)


@pytest.mark.parametrize(
    "url",
    [
        "mailto://relay.example.org:25/ops@example.org",
        "mailto://relay/ops@example.org/Ann:ann@example.org?from=a@example.org",
        "mailto://[::1]:25/ops@example.org",
        "mailtos://jobs:secret@example.org/ops@example.net",
        "mailtos://jobs:secret@example.org:587/other/ops@example.net/?cc=a@example.org",
        "mailtos://jobs%40example.org:a%2Fb@example.org",
        "mailtos://jobs@example.org?pass=a@b:25",
        "mailtos://_?user=jobs@example.org&pass=a/b&smtp=example.org",
        "slack://bot@T0A1/B0A2/x3Yz/#ops/@ann:1",
    ],
)
def test_a_url_that_apprise_understands_stays_as_it_is(url: str) -> None:
    assert with_encoded_login(url) == url


def test_a_mail_url_without_a_host_says_what_to_encode() -> None:
    (mail,) = services(["mailtos://jobs:a?b@127.0.0.1:587?to=b@example.org&from=a@example.org"])
    with pytest.raises(NotTaken, match="%3F"):
        mail.deliver(MESSAGE)


def test_each_copy_of_a_mail_is_a_receiver_of_its_own(mail: Mailbox) -> None:
    mail.unknown.add("closed@example.org")
    to, cc, bcc = services([f"{mail.url}&cc=closed@example.org,ops@example.org&bcc=audit@example.org"])
    with pytest.raises(NotTaken):
        cc.deliver(MESSAGE)
    to.deliver(MESSAGE)
    bcc.deliver(MESSAGE)
    assert [to.name, cc.name, bcc.name] == ["mailto", "mailto.2", "mailto.3"]
    assert [sent["To"] for sent in mail.mails] == ["ops@example.org", "audit@example.org"]
    assert "closed@example.org" in mail.mails[0]["Cc"]
    assert "audit" not in str(mail.mails[0])


@pytest.mark.parametrize(
    ("option", "answers_after_s", "waits"),
    [
        ("", 5, [30, 30, 30]),
        ("", 20, [30, 80, 80]),
        ("", 100, [30, 120, 120]),
        ("", 9999, [30, 120, 120, 120]),
        ("?rto=7", 100, [7, 7]),
    ],
)
def test_a_service_that_answers_late_gets_more_time_instead_of_more_copies(
    monkeypatch: pytest.MonkeyPatch, option: str, answers_after_s: int, waits: list[int]
) -> None:
    granted: list[float] = []

    def send(*_: object, timeout: tuple[float, float], **how: Any) -> None:
        granted.append(timeout[1])
        raise requests.ReadTimeout

    monkeypatch.setattr(requests.Session, "send", send)
    monkeypatch.setattr(
        module, "time", mock.Mock(monotonic=lambda: sum(min(s, answers_after_s) for s in granted))
    )
    (chat,) = services([f"mmost://127.0.0.1/{KEY}{option}"])
    for wait in waits:
        with pytest.raises(NotTaken, match="did not answer" if wait < answers_after_s else "connection"):
            chat.deliver(MESSAGE)
    assert granted == waits


@pytest.mark.slow
def test_a_hanging_service_does_not_keep_a_process_from_ending() -> None:
    program = (
        "import sys, threading; from datetime import datetime;"
        "from jobguard.alarms.message_text import Writer; from jobguard.alarms.services import services;"
        "message = Writer('default', None).test('ann', datetime.now());"
        "threading.Thread(target=services(sys.argv[1:])[0].deliver, args=[message], daemon=True).start();"
        "sys.stdin.read()"
    )
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        url = f"mmost://127.0.0.1:{server.getsockname()[1]}/{KEY}?rto=3600"
        with (
            subprocess.Popen([sys.executable, "-c", program, url], stdin=subprocess.PIPE) as process,
            server.accept()[0],
        ):
            process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 0


def test_teams_gets_a_paragraph_for_each_line_of_a_long_report(posted: list[Any]) -> None:
    lines = [f"job-{number}: {'x' * 100}" for number in range(20)]
    (teams,) = services([f"workflows://127.0.0.1:443/{KEY}/{KEY}"])
    teams.deliver(replace(MESSAGE, body="\n".join(lines)))
    assert json.loads(posted[0])["attachments"][0]["content"]["body"][-1]["text"].split("\n\n") == lines


@pytest.mark.parametrize("lines", [45, 300])
@pytest.mark.parametrize(
    "url",
    [
        f"twilio://AC{'a' * 32}:{KEY}@15555550100/15555550101",
        f"splunk://ops@{KEY}",
        f"tgram://123456789:{KEY}/12345",
    ],
)
def test_a_message_that_is_cut_keeps_its_link(posted: list[Any], url: str, lines: int) -> None:
    body = "\n".join([*lines * [8 * "it's a & b "], f"Run: {LINK}"])
    (service,) = services([url])
    service.deliver(replace(MESSAGE, body=body, link=LINK))
    (sent,) = posted
    assert LINK in unquote(sent)


def test_discords_markdown_gets_no_backslashes_into_a_link(posted: list[Any]) -> None:
    (discord,) = services([f"{DISCORD}?format=markdown"])
    discord.deliver(replace(MESSAGE, body=f"Run: {LINK}_a-b"))
    assert f"{LINK}_a-b" in posted[0]


def test_the_title_of_an_sms_does_not_give_way_to_a_link_that_has_no_room(posted: list[Any]) -> None:
    (sms,) = services([f"twilio://AC{'a' * 32}:{KEY}@15555550100/15555550101"])
    sms.deliver(replace(MESSAGE, link=2 * LINK))
    assert MESSAGE.title in unquote(posted[0].replace("+", " "))
