"""The first page begins with what needs attention, one concern for each cause, until the cause is gone."""

import re
from datetime import timedelta

import msgspec
import pytest
from flask.testing import FlaskClient

from jobguard import Client, observe, schedules
from jobguard.observe import Cluster, Holder, Leader, Member
from jobguard.observe.health.attention import attention, headline
from jobguard.operate import people
from jobguard.operate.audited import Actor
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode, encode
from jobguard.runs.records.run import Active, Open, Verdict
from jobguard.runs.records.schedule import Obstacle, StoredSchedule, Unfit, Unsent
from jobguard_webui.reading import expire_all
from tests.harness.sample_records import ANN, NOW, done, ended, health, put, run_of, worker
from tests.observe.sample_jobs import YEARLY, failed


def concerns(client: Client) -> dict[str, str]:
    return {each.subject: each.state for each in observe.overview(client).attention}


def beats(client: Client, *hosts: str) -> None:
    lease = client.grant(600).id
    for host in hosts:
        value = f'{{"host":"{host}","pid":1,"since":"2026-11-24T02:00:00Z"}}'
        client.put(client.key("elections", "beat", f"{lease:x}", host), value, lease)
    worker(client, "prefork", lease=lease)


def test_a_job_needs_attention_until_a_run_succeeds(client: Client) -> None:
    beats(client, "h1", "h2")
    for job in "abcde":
        schedules.add(client, job, YEARLY, actor=ANN)
    ended(client, done("a", 60, Verdict.FAILED), done("b", 50, Verdict.LOST), done("c", 40, Verdict.MISSED))
    ended(client, done("d", 30, Verdict.SKIPPED), done("e", 20))
    assert concerns(client) == {"a": "failed", "b": "lost", "c": "missed"}
    assert observe.overview(client).attention[-1].subject == "c"  # because it is not urgent
    ended(client, done("a", 10))
    assert "a" not in concerns(client)


def test_a_late_run_before_a_failed_one_is_not_called_a_failure(client: Client) -> None:
    beats(client, "h1", "h2")
    schedules.add(client, "metrics", YEARLY, actor=ANN)
    ended(client, done("metrics", 60, Verdict.LATE))
    ended(client, failed("metrics", 30, "KeyError: 'site'"))
    (concern,) = observe.overview(client).attention
    assert concern.headline == "metrics failed (2 bad runs in a row)"


@pytest.mark.slow
def test_jobs_that_failed_with_the_same_error_are_one_concern(client: Client, pages: FlaskClient) -> None:
    beats(client, "h1", "h2")
    for number in range(12):
        schedules.add(client, f"job{number}", YEARLY, actor=ANN)
    refused = "OperationalError: <db1> refused <Connection at 0x7f{}>\nSQL: SELECT {}"
    ended(client, *(failed(f"job{number}", 60, refused.format(number, number)) for number in range(11)))
    ended(client, failed("job11", 50, "KeyError: 'price'"))
    alone, together = observe.overview(client).attention
    assert (alone.subject, alone.jobs) == ("job11", ["job11"])
    assert (together.headline, len(together.jobs)) == ("11 jobs failed for one reason", 11)
    page = pages.get("/").text
    assert "OperationalError: &lt;db1&gt; refused" in page
    assert "<title>(2) Now" in page
    assert "job11 failed. 2 problems need attention." in page


def test_without_a_leading_beat_late_jobs_are_no_concerns_of_their_own(client: Client) -> None:
    schedules.add(client, "frequent", schedules.Definition(task="t", every_seconds=1), actor=ANN)
    keys = Keys(client.namespace)
    schedule = client.get(keys.schedule("frequent"))
    assert schedule
    since = msgspec.structs.replace(decode(schedule.value, StoredSchedule), since=NOW - timedelta(hours=1))
    put(client, keys.schedule("frequent"), since)
    worker(client, "prefork", lease=0)
    (concern,) = observe.overview(client).attention
    assert (concern.subject, concern.jobs) == ("The beats", ["frequent"])
    assert concern.text == "Scheduled runs wait until a beat starts. 1 job is due."
    beats(client, "h1", "h2")
    assert concerns(client) == {"frequent": "not planned"}


def test_the_store_comes_first_then_what_goes_on(client: Client) -> None:
    lost = Member(id="3", name="s3", state="unreachable", client_urls=[])
    up = [Member(id=id, name=f"s{id}", state="follower", client_urls=[]) for id in "12"]
    told = "2 of 3 nodes answer: reads and writes work, no other may fail."
    store = Cluster(health="degraded", summary=told, leader="s1", term=1, members=[*up, lost], revision=9)
    jobs = [
        health("a", "failed", urgent=True, since=NOW - timedelta(days=1)),
        health("b", "failed", urgent=True, since=NOW, error="b"),
        health("c", "hanging", urgent=True, since=NOW - timedelta(days=1)),
        health("d", "missed", since=NOW),
        health("e", "well"),
    ]
    leader = Leader(
        election="beat",
        host="h",
        pid=1,
        fencing_token=1,
        standing_by=[Holder(host="", pid=0, fencing_token=2)],
    )
    found = attention(store, [leader], jobs)
    assert [each.subject for each in found] == ["The store", "c", "b", "a", "d"]
    assert headline(found, 5) == "The store has lost s3. 5 problems need attention."


def test_the_headline_says_that_all_is_well(client: Client, pages: FlaskClient) -> None:
    beats(client, "h1", "h2")
    schedules.add(client, "a", YEARLY, actor=ANN)
    page = pages.get("/").text
    assert ">All is well.</h1>" in page
    assert "<title>Now" in page


def test_the_card_of_a_hanging_job_has_what_fixes_it(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "digest", YEARLY, actor=ANN)
    ended(client, *(done("digest", 86400 * day) for day in range(5, 1, -1)))
    run = run_of(client, "digest", lease=client.grant(600).id)
    keys = Keys(client.namespace)
    for key in (keys.active(run), keys.running(run)):
        kv = client.get(key)
        assert kv
        since = msgspec.structs.replace(decode(kv.value, Active), since=NOW - timedelta(hours=3))
        put(client, key, since, kv.lease)
    ended(client, done("digest", 1, Verdict.SKIPPED))
    card = pages.get("/").text.partition('id="concerns"')[2].partition('id="runs"')[0]
    assert "One later run was <strong>skipped</strong>" in card
    assert "It usually takes 2.0 s." in card
    (lock,) = observe.locks(client).items
    assert f"/locks/{lock.id}?then=end#release" in card
    assert f"/runs/{lock.run_id}" in card


def test_beats_need_a_leader_and_a_standby(client: Client) -> None:
    assert concerns(client) == {"The beats": "no leader"}
    beats(client, "h1")
    assert concerns(client) == {"The beats": "alone", "The schedule": "empty"}
    beats(client, "h2")
    schedules.add(client, "yearly", YEARLY, actor=ANN)
    assert concerns(client) == {}


def test_the_first_page_shows_what_is_wrong_with_the_scheduler(client: Client, pages: FlaskClient) -> None:
    elected = [
        client.put(client.key("elections", "beat", "1", host), f'{{"host":"{host}","value":"{source}"}}')
        for host, source in (("h1", "django-celery-beat"), ("h2", ""))
    ]
    reasons = {"<b>bad</b>": "its hour is 24"}
    unsent = Unsent(leader=int(elected[0].revision), count=1, reasons=reasons)
    unfit = Unfit(leader=unsent.leader, error="no such table", obstacle=Obstacle.SCHEDULER)
    client.put(Keys(client.namespace).unfit(), encode(unfit))
    client.put(Keys(client.namespace).unsent(), encode(unsent))
    page = pages.get("/")
    assert page.status_code == 200
    for text in ("No beat sends &lt;b&gt;bad", "its hour is 24", "no such table", "from beat_schedule"):
        assert text in page.text


def test_a_removed_job_needs_no_attention(client: Client) -> None:
    """After a deploy without the job, its pause and the verdict of its last run are still stored."""
    beats(client, "h1", "h2")
    schedules.add(client, "new", YEARLY, actor=ANN)
    schedules.add(client, "old", YEARLY, actor=ANN)
    schedules.pause(client, "old", actor=ANN)
    ended(client, done("old", 60, Verdict.FAILED))
    assert (observe.overview(client).paused, concerns(client)) == (1, {"old": "failed", "1 job": "paused"})
    client.delete(Keys(client.namespace).schedule("old"))
    assert (observe.overview(client).paused, concerns(client)) == (0, {})


def test_running_jobs_come_before_waiting_ones(client: Client) -> None:
    run_of(client, "import", lease=client.grant(600).id)
    for number in range(6):
        waiting = Open(job=f"later{number}", nominal=NOW, task="t", n=1, r=0, published=1)
        put(client, Keys(client.namespace).open(waiting.occurrence), waiting)
    view = observe.overview(client)
    assert (view.running_now, view.running[0].job) == (1, "import")


def test_what_is_due_next_comes_from_all_jobs(client: Client, pages: FlaskClient) -> None:
    for job, seconds in (("often", 7200), ("seldom", 86400 * 30), ("paused", 3600)):
        schedules.add(client, job, schedules.Definition(task="t", every_seconds=seconds), actor=ANN)
    schedules.pause(client, "paused", actor=ANN)
    assert [each.job for each in observe.overview(client).next] == ["often", "seldom"]
    following = pages.get("/").text.partition('id="next"')[2].partition("</section>")[0]
    assert following.index(">often</a>") < following.index(">seldom</a>")


def test_the_last_hours_show_problems_first_and_what_changed(client: Client, pages: FlaskClient) -> None:
    for job in ("a", "b", "c"):
        schedules.add(client, job, YEARLY, actor=ANN)
    schedules.pause(client, "c", actor=Actor(by="bob", via="web", reason="<b>moves</b>"))
    old, recent = done("a", 86400), done("a", 3600)
    ended(client, old, recent, failed("a", 60, "no route"), done("b", 3600))
    past = observe.overview(client).past
    lane, healthy = past.lanes
    assert (healthy.jobs, healthy.concern, len(healthy.runs)) == (["b"], None, 1)
    assert [(run.job, run.verdict) for run in lane.runs] == [("a", "failed"), ("a", "ran")]
    assert past.x(recent.nominal) < 200 < 900 < past.x(past.now) < 1000, "the scale fits the runs"
    assert [(each[0].by, each[0].action, len(each)) for each in past.changes] == [
        ("bob", "pause", 1),
        ("ann", "add", 3),
    ]
    assert "&lt;b&gt;moves" in pages.get("/").text


def test_the_timeline_says_what_it_leaves_out(client: Client, pages: FlaskClient) -> None:
    for job in (f"job-{number:02}" for number in range(16)):
        schedules.add(client, job, YEARLY, actor=ANN)
        ended(client, done(job, 3600))
    ended(client, *(done("job-00", 100 + each) for each in range(70)))
    past = observe.overview(client).past
    assert (len(past.lanes), past.left_out) == (14, 2)
    assert [(len(each.runs), bool(each.drawn_from)) for each in past.lanes[:2]] == [(60, True), (1, False)]
    assert past.now - past.start < timedelta(hours=4)
    assert "2 more jobs have run in this time." in pages.get("/").text


def test_a_frequent_job_takes_one_row_of_the_runs_unless_it_fails(client: Client, pages: FlaskClient) -> None:
    ended(client, done("nightly", 9000), failed("poll", 8000, "no route"))
    ended(client, *(done("poll", 60 * each) for each in range(60, 0, -1)))
    page = pages.get("/runs/").text
    assert (page.count('<th scope="row">'), "and 59 earlier runs" in page) == (3, True)
    assert pages.get("/runs/?job=poll").text.count('<th scope="row">') == 50


def test_the_list_of_jobs_shows_the_error_of_a_failed_one(client: Client, pages: FlaskClient) -> None:
    schedules.add(client, "shop.send_all", YEARLY, actor=ANN)
    ended(client, failed("shop.send_all", 60, "no <route>"))
    page = pages.get("/schedules/").text
    assert ("no &lt;route&gt;" in page, "shop.<wbr>send_<wbr>all" in page) == (True, True)


def test_a_run_that_waits_for_its_retry_is_no_stuck_lock(client: Client, pages: FlaskClient) -> None:
    keys, run = Keys(client.namespace), run_of(client, "digest", lease=client.grant(600).id)
    (held,) = observe.locks(client).items
    assert f'"Fencing token" class="num">{held.fencing_token}<' in pages.get("/locks/").text
    waiting = Open(n=1, r=1, job="digest", nominal=run.nominal, task="t", retry_at=NOW + timedelta(days=2))
    put(client, keys.open(run), waiting)
    client.delete(keys.active(run))
    expire_all(pages.application)
    page = pages.get("/locks/").text
    assert ("The run waits for its retry" in page, "pid 4242" in page) == (True, False)


def test_changes_are_folded_only_if_they_have_one_reason(client: Client, pages: FlaskClient) -> None:
    for name in ("eve", "joe"):
        people.add(client, name, "viewer", actor=ANN)
    people.add(client, "sue", "viewer", actor=Actor(by="ann", via="test", reason="new here"))
    assert [len(each) for each in observe.overview(client).past.changes] == [1, 2]
    assert "ann added the user joe and 1 more" in pages.get("/").text


def test_each_number_leads_to_what_it_counts(client: Client, pages: FlaskClient) -> None:
    for job in ("digest", "report"):
        schedules.add(client, job, YEARLY, actor=ANN)
    schedules.pause(client, "report", actor=ANN)
    run_of(client, "digest", lease=client.grant(600).id)
    numbers = re.findall(r'<li><a href="([^"]+)"[^>]*><strong>(.+?)</strong> (.*?)</a>', pages.get("/").text)
    assert [f"{count} {text}" for _, count, text in numbers] == [
        "0 of 2 jobs healthy",
        "1 not run yet",
        "1 paused",
        "1 running",
        "0 workers",
        "0 beats",
        "1 of 1 store nodes up",
    ]
    new, paused, running = (pages.get(link).text for link, _, _ in numbers[1:4])
    assert (">digest</a>" in new, ">report</a>" in new) == (True, False)
    assert "digest" in running
    assert "report" in paused
    assert ">digest</a>" not in paused


def test_the_page_of_locks_lists_only_the_applications_elections(client: Client, pages: FlaskClient) -> None:
    names = ("importer", "jobguard-notify", "jobguard-webhook")
    for name in names:
        client.put(client.key("elections", name, "1", "h"), '{"host":"h"}', client.grant(600).id)
    assert [name for name in names if name in pages.get("/locks/").text] == ["importer"]
