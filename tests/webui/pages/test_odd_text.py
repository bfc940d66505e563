"""One job's name or error cannot change how a page shows another's."""

import re

from flask.testing import FlaskClient

from jobguard import Client, schedules
from tests.harness.sample_records import ANN, done, ended
from tests.observe.sample_jobs import YEARLY, failed


def test_each_job_of_a_card_has_one_line_without_control_characters(
    client: Client, pages: FlaskClient
) -> None:
    for job, error in (("a", "\x1b[31mred\x1b[0m \u202elive\nb: forged"), ("b", "no route")):
        schedules.add(client, job, YEARLY, actor=ANN)
        ended(client, failed(job, 600, error), done(job, 60))
    lines = re.findall(r"<p>(\w): the run .*? failed \((.*?)\)\.</p>", pages.get("/").text)
    assert sorted(lines) == [("a", "red live …"), ("b", "no route")]
    assert "red live" in pages.get("/runs/").text


def test_a_form_sends_back_what_it_was_given(client: Client, pages: FlaskClient) -> None:
    client.put(client.key("config", "greeting"), '"a\u202bb"')
    assert re.search("<textarea[^<]*a\u202bb", pages.get("/config/value?key=greeting").text)
    assert 'value="a\u202bb"' in pages.get("/runs/", query_string={"name": "a\u202bb"}).text
