"""The page of a run that failed has the traceback, the job's arguments, and a link to the logs."""

import msgspec
import pytest
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from jobguard.runs.records.run import Attempt, Verdict
from jobguard_webui import create_app
from tests.harness.sample_records import done, ended, put, run_of
from tests.webui.conftest import OURS, TOKEN

ANN = Actor(by="ann", via="test", reason="asked for")


def failed(client: Client, calls: str = 'File "mail.py", line 7\n<b>smtp</b>.connect()') -> str:
    keys = Keys(client.namespace)
    run = run_of(client, "digest", lease=client.grant(600).id)
    kv = client.get(keys.attempt(run, 1))
    assert kv
    put(client, kv.key, msgspec.structs.replace(decode(kv.value, Attempt), traceback=calls))
    for key in (keys.open(run), keys.active(run), keys.running(run)):
        client.delete(key)
    ended(
        client, msgspec.structs.replace(done("digest", 5, Verdict.FAILED), error="ConnectionError: no route")
    )
    return f"/runs/{observe.run_id(run)}"


def test_the_traceback_and_the_arguments_are_there(client: Client, pages: FlaskClient) -> None:
    kwargs = {"to": "all", "password": "x"}
    daily = schedules.Definition(task="t", cron="30 2 * * *", kwargs=kwargs)
    schedules.add(client, "digest", daily, actor=ANN)
    shown = pages.get(failed(client)).text
    assert "&lt;b&gt;smtp&lt;/b&gt;.connect()" in shown
    assert "&#34;to&#34;:&#34;all&#34;" in shown
    assert "Logs of this run" not in shown


def test_the_applications_line_is_named_and_the_libraries_are_folded(
    client: Client, pages: FlaskClient
) -> None:
    calls = (
        '  File "/srv/shop/mail.py", line 41, in send_digest\n    session.commit()\n'
        '  File "/venv/lib/python3.11/site-packages/sqlalchemy/orm.py", line 9, in commit\n    flush()\n'
        "OSError: it broke\n"
    )
    before, _, rest = pages.get(failed(client, calls)).text.partition("<summary>Library frames: sqlalchemy")
    folded, _, after = rest.partition("</details>")
    assert ">shop/mail.py:41 in send_digest<" in before
    assert ("session.commit()" in before, "flush()" in folded, "it broke" in after) == (True, True, True)


def test_the_logs_are_one_click_away(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JOBGUARD_WEB_LOG_URL", "https://logs.example/?q={job}+{task_id}&from={started}")
    pages = create_app(client, token=TOKEN).test_client()
    pages.post("/sign-in", data={"token": TOKEN}, headers=OURS)
    shown = pages.get(failed(client)).text
    assert 'href="https://logs.example/?q=digest+4711-1&amp;from=20' in shown


@pytest.mark.parametrize(
    "wrong", ["logs.example", "https://logs.example/{nothing}", "https://logs.example/{"]
)
@pytest.mark.usefixtures("own_server")
def test_a_mistake_in_the_address_is_one_sentence(
    client: Client, monkeypatch: pytest.MonkeyPatch, wrong: str
) -> None:
    monkeypatch.setenv("JOBGUARD_WEB_LOG_URL", wrong)
    with pytest.raises(SystemExit, match="JOBGUARD_WEB_LOG_URL"):
        create_app(client, token=TOKEN)
