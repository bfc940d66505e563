"""Each action of the pages and the API, by the endpoint that carries it out.

An action on a page finds its form there, as a person does. So it also fails if the page does not offer it.
"""

from collections.abc import Callable
from datetime import timedelta
from urllib.parse import quote, urlencode

from jobguard import observe
from jobguard.observe import job_id, run_id
from jobguard.observe.ids import opaque
from jobguard.runs.keys import Keys
from jobguard.runs.records.subtasks import Failing
from tests.harness.config_readers import silent_reader
from tests.harness.sample_records import NOT_SOON, NOW, put
from tests.webui.conftest import TOKEN
from tests.webui.random_operator.operator import API, Operator

Action = Callable[[Operator], None]
ACTIONS: dict[str, Action] = {}

TOMORROW = NOW + timedelta(days=1)
YEAR = {"start": f"{NOW - timedelta(days=360):%Y-%m-%dT%H:%M}", "end": f"{NOW:%Y-%m-%dT%H:%M}"}
ENDS = ("2h", "resumed", "enter")


def action(*endpoints: str) -> Callable[[Action], Action]:
    def register(perform: Action) -> Action:
        ACTIONS.update(dict.fromkeys(endpoints, perform))
        return perform

    return register


def page_of(job: str) -> str:
    return f"/schedules/{job_id(job)}"


def seen(operator: Operator, path: str) -> dict[str, str]:
    return {"If-Match": operator.api.get(f"{API}{path}").headers["ETag"]}


def some_lock(operator: Operator) -> observe.Lock:
    world = operator.world
    name = world.held_lock() if world.random.random() < 0.5 else world.running_run().job
    return observe.locks(world.client, name=name).items[0]


def some_problem(operator: Operator) -> str:
    job = operator.world.failed_run().job
    return next(
        f"/problems/{each.cause}"
        for each in observe.status(operator.world.client).attention
        if job in each.jobs
    )


# --- on the pages -------------------------------------------------------------------------------


@action("again.start")
def run_again_from_a_card_or_a_run(operator: Operator) -> None:
    run = operator.world.failed_run()
    query = operator.world.random.choice((f"job={job_id(run.job)}", f"run={run_id(run)}"))
    operator.submit(f"/again/?{query}", "again.start")
    operator.expect_audit("run again", run.job, saying=run.stamp)


@action("overview.take_on", "overview.give_back")
def acknowledge_a_card_and_take_that_back(operator: Operator) -> None:
    operator.submit(page := some_problem(operator), "overview.take_on")
    operator.expect_audit("acknowledge", "")
    operator.submit(page, "overview.give_back")


@action("overview.mute")
def silence_the_jobs_of_a_card(operator: Operator) -> None:
    operator.submit(some_subtask_problem(operator), "overview.mute", hours="72")
    operator.expect_audit("silence", "")


@action("schedules.mute", "schedules.unmute")
def silence_a_job_and_end_that(operator: Operator) -> None:
    operator.submit(page_of(job := operator.world.any_job()), "schedules.mute", hours="2")
    operator.expect_audit("silence", job)
    operator.submit(page_of(job), "schedules.unmute")
    operator.expect_audit("unsilence", job)


def some_subtask_problem(operator: Operator) -> str:
    client, job = operator.world.client, operator.world.add_job()
    record = Failing(nominal=NOW, sent=2, failed=1, error="no such mailbox", since=NOW, at=NOW)
    put(client, Keys(client.namespace).failed_subtasks(job), record)
    return next(f"/problems/{each.cause}" for each in observe.status(client).attention if job in each.jobs)


@action("overview.end")
def close_a_problem_of_subtasks(operator: Operator) -> None:
    operator.submit(some_subtask_problem(operator), "overview.end")
    operator.expect_audit("close", "")


@action("schedules.pause")
def pause(operator: Operator) -> None:
    world = operator.world
    operator.submit(page_of(job := world.any_job()), "schedules.pause", end=world.random.choice(ENDS))
    world.paused.add(job)
    operator.expect_audit("pause", job)


@action("schedules.resume")
def resume(operator: Operator) -> None:
    operator.submit(page_of(job := operator.world.paused_job()), "schedules.resume")
    operator.world.paused.remove(job)


@action("schedules.trigger")
def run_now(operator: Operator) -> None:
    operator.submit(page_of(job := operator.world.planned_job()), "schedules.trigger")
    operator.expect_audit("trigger", job)


@action("definitions.add")
def add_a_job(operator: Operator) -> None:
    job = operator.world.text()
    preview = operator.submit(
        "/schedules/new", "definitions.add", job=job, task="t", kind="cron", cron=NOT_SOON
    )
    operator.submit(preview, "definitions.add", step="save")
    operator.world.added(job)


@action("definitions.change")
def edit_a_job(operator: Operator) -> None:
    job, args = operator.world.editable_job(), observe.to_json([operator.world.text()]).decode()
    preview = operator.submit(f"{page_of(job)}/edit", "definitions.change", args=args)
    operator.submit(preview, "definitions.change", step="save")
    operator.expect_audit("change", job, saying="Arguments: changed")


@action("definitions.remove")
def remove_a_job_and_perhaps_bring_it_back(operator: Operator) -> None:
    world = operator.world
    answer = operator.submit(f"{page_of(job := world.editable_job())}/remove", "definitions.remove")
    world.removed(job)
    if world.random.random() < 0.5:
        (back,) = (link for link in answer.links if "back=" in link)
        operator.submit(back, "definitions.add", step="save")
        world.added(job)


@action("backfill.start")
def backfill(operator: Operator) -> None:
    job = operator.world.planned_job()
    operator.submit(f"{page_of(job)}/backfill?{urlencode(YEAR)}&zone=UTC", "backfill.start")
    operator.expect_audit("backfill", job)


@action("backfill.cancel")
def cancel_a_backfill(operator: Operator) -> None:
    operator.submit(page_of(job := operator.world.backfilled_job()), "backfill.cancel")
    operator.expect_audit("cancel backfill", job)


@action("deploy.roll_back")
def roll_back(operator: Operator) -> None:
    operator.world.version -= 1
    operator.submit(f"/deploy/?version={operator.world.version}", "deploy.roll_back")


@action("maintenance.ask", "maintenance.start")
def start_selected_jobs(operator: Operator) -> None:
    job = operator.world.add_job()
    query = urlencode({"name": job})
    preview = operator.submit(f"/schedules/?{query}", "maintenance.ask", job=job_id(job), act="start")
    operator.submit(preview, "maintenance.start")
    operator.expect_audit("trigger", job)


@action("maintenance.pause")
def pause_many(operator: Operator) -> None:
    world = operator.world
    jobs = {world.add_job(), world.any_job()} - world.paused
    operator.submit("/maintenance/", "maintenance.pause", job=sorted(map(job_id, jobs)), end="resumed")
    world.paused |= jobs


@action("maintenance.resume")
def resume_those_that_were_paused_together(operator: Operator) -> None:
    operator.world.paused_job()
    operator.submit("/maintenance/", "maintenance.resume")
    operator.world.paused -= set(map(observe.job_of, operator.last_form.getlist("job")))


@action("locks.release")
def release(operator: Operator) -> None:
    lock = some_lock(operator)
    then = {"then": operator.world.random.choice(("end", "rerun"))} if lock.kind == "run" else {}
    operator.submit(f"/locks/{lock.id}", "locks.release", confirmation=lock.name, **then)
    operator.expect_audit("release", lock.name)


@action("runs.stop")
def stop_a_waiting_run(operator: Operator) -> None:
    id = run_id(operator.world.plan().occurrence)
    operator.submit(f"/runs/{id}", "runs.stop")
    assert observe.run(operator.world.client, id).verdict == "released"


@action("runs.proceed")
def start_a_follower(operator: Operator) -> None:
    operator.submit(f"/runs/{(id := run_id(operator.world.follower()))}", "runs.proceed")
    assert observe.run(operator.world.client, id).after == []


@action("config.put")
def set_a_value(operator: Operator) -> None:
    world = operator.world
    key, value = world.random.choice(("batch", world.text())), world.random.randrange(1000)
    operator.submit(f"/config/value?{urlencode({'key': key})}", "config.put", value=str(value))
    world.values[key] = value


@action("config.delete", "config.roll_back")
def delete_a_value_and_roll_it_back(operator: Operator) -> None:
    client = operator.world.client
    operator.submit("/config/value?key=batch", "config.delete")
    deletion = observe.config_history(client, "batch", below=False).items[0]
    assert not deletion.after
    operator.submit(f"/config/value?key=batch&before={deletion.revision}", "config.roll_back")


@action("config_group.change")
def edit_a_group(operator: Operator) -> None:
    world = operator.world
    world.client.put(world.client.key("config", "db", "port"), "1")
    port = world.random.randrange(2, 1000)
    operator.submit(
        "/config/group?prefix=db", "config_group.change", **{f"value-{opaque('db/port')}": str(port)}
    )
    world.values["db/port"] = port


@action("config.dismiss")
def dismiss_a_reader(operator: Operator) -> None:
    lease = silent_reader(operator.world.client, host := operator.world.text())
    operator.submit(f"/config/status?reader={lease:x}", "config.dismiss")
    operator.expect_audit("dismiss", host)


@action("session.close", "session.open_session")
def sign_out_and_in(operator: Operator) -> None:
    sign_in = operator.submit("/", "session.close")
    operator.submit(sign_in, "session.open_session", token=TOKEN, name=operator.world.text())


@action("time_zone.choose")
def choose_a_zone(operator: Operator) -> None:
    zone = operator.world.random.choice(("Europe/Berlin", "Pacific/Auckland", "America/St_Johns"))
    operator.submit("/time-zone/", "time_zone.choose", zone=zone)


# --- over REST ----------------------------------------------------------------------------------


@action("api.alarms.acknowledge", "api.alarms.unacknowledge")
def acknowledge_over_rest(operator: Operator) -> None:
    path = some_problem(operator)
    for verb in ("acknowledge", "unacknowledge", "acknowledge"):
        operator.call("POST", f"{path}/{verb}")
        operator.expect_audit(verb, "")


@action("api.alarms.silence_problem", "api.alarms.silence", "api.alarms.unsilence")
def silence_over_rest(operator: Operator) -> None:
    path, body = f"/schedules/{job_id(operator.world.any_job())}", {"until": "2100-01-01T00:00:00Z"}
    for silenced in (some_subtask_problem(operator), path):
        operator.call("POST", f"{silenced}/silence", **body)
        operator.expect_audit("silence", "")
    operator.call("POST", f"{path}/unsilence")
    operator.expect_audit("unsilence", "")


@action("api.alarms.close")
def close_over_rest(operator: Operator) -> None:
    operator.call("POST", f"{some_subtask_problem(operator)}/close")
    operator.expect_audit("close", "")


@action("api.locks.release")
def release_over_rest(operator: Operator) -> None:
    path = f"/locks/{some_lock(operator).id}"
    operator.call("DELETE", path, seen(operator, path))


@action("api.runs.stop")
def stop_a_waiting_run_over_rest(operator: Operator) -> None:
    id = run_id(operator.world.plan().occurrence)
    operator.call("POST", f"/runs/{id}/stop")
    assert observe.run(operator.world.client, id).verdict == "released"


@action("api.runs.proceed")
def start_a_follower_over_rest(operator: Operator) -> None:
    operator.call("POST", f"/runs/{(id := run_id(operator.world.follower()))}/proceed")
    assert observe.run(operator.world.client, id).after == []


@action("api.runs.start_again")
def run_again_over_rest(operator: Operator) -> None:
    run = operator.world.failed_run()
    operator.call("POST", f"/runs/{run_id(run)}/again")
    operator.expect_audit("run again", run.job, saying=run.stamp)


@action("api.runs.start_all_again")
def run_all_again_over_rest(operator: Operator) -> None:
    run = operator.world.failed_run()
    count = operator.api.get(f"{API}/runs/again?verdict=failed").json["count"]
    operator.call("POST", "/runs/again", verdict=["failed"], count=count)
    operator.expect_audit("run again", run.job, saying=run.stamp)


@action("api.schedules.add")
def add_over_rest(operator: Operator) -> None:
    operator.call("POST", "/schedules", job=(job := operator.world.text()), task="t", cron=NOT_SOON)
    operator.world.added(job)


@action("api.schedules.change")
def change_over_rest(operator: Operator) -> None:
    path, kwargs = page_of(operator.world.editable_job()), {"password": operator.world.text()}
    operator.call("PUT", path, seen(operator, path), task="other", cron=NOT_SOON, kwargs=kwargs)


@action("api.schedules.remove")
def remove_over_rest(operator: Operator) -> None:
    path = page_of(job := operator.world.editable_job())
    operator.call("DELETE", path, seen(operator, path))
    operator.world.removed(job)


@action("api.schedules.plan_backfill")
def backfill_over_rest(operator: Operator) -> None:
    window = {name: f"{time}:00Z" for name, time in YEAR.items()}
    operator.call("POST", f"{page_of(operator.world.planned_job())}/backfills", count=1, **window)


@action("api.schedules.cancel_backfill")
def cancel_a_backfill_over_rest(operator: Operator) -> None:
    operator.call("POST", f"{page_of(job := operator.world.backfilled_job())}/backfills/cancel")
    operator.expect_audit("cancel backfill", job)


@action("api.schedules.pause")
def pause_over_rest(operator: Operator) -> None:
    until = operator.world.random.choice((None, TOMORROW.isoformat()))
    operator.call("POST", f"{page_of(job := operator.world.any_job())}/pause", until=until)
    operator.world.paused.add(job)


@action("api.schedules.resume")
def resume_over_rest(operator: Operator) -> None:
    operator.call("POST", f"{page_of(job := operator.world.paused_job())}/resume")
    operator.world.paused.remove(job)


@action("api.schedules.trigger")
def trigger_over_rest(operator: Operator) -> None:
    operator.call("POST", f"{page_of(operator.world.planned_job())}/trigger")


@action("api.deploy.install")
def roll_back_over_rest(operator: Operator) -> None:
    operator.world.version -= 1
    operator.call("PUT", "/deploy", version=operator.world.version, force=True)


@action("api.config.put")
def set_a_value_over_rest(operator: Operator) -> None:
    key, value = operator.world.text(), {"to": [operator.world.text()]}
    operator.call("PUT", f"/config/{quote(key)}", {"If-None-Match": "*"}, value=value)
    operator.world.values[key] = value


@action("api.config.change")
def set_two_values_over_rest(operator: Operator) -> None:
    values = {operator.world.text(): number for number in range(2)}
    operator.call("POST", "/config-changes", values=values)
    operator.world.values.update(values)


@action("api.config.dismiss")
def dismiss_a_reader_over_rest(operator: Operator) -> None:
    lease = silent_reader(operator.world.client, operator.world.text())
    operator.call("POST", "/config-dismissals", reader=f"{lease:x}")


@action("api.config.delete", "api.config.roll_back")
def delete_a_value_and_roll_it_back_over_rest(operator: Operator) -> None:
    revision = observe.config_value(operator.world.client, "batch").revision
    operator.call("DELETE", "/config/batch", {"If-Match": f'"{revision}"'})
    operator.call("POST", "/config-rollbacks", key="batch")
