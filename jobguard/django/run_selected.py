"""*Run selected tasks*: start a guarded run of each row's job, and tell the user what became of each row."""

import json
from enum import Enum, auto
from typing import Any

from django.contrib import messages
from django.http import HttpRequest
from django.utils.html import format_html

from jobguard import observe, schedules
from jobguard.client import Client
from jobguard.django import links, project
from jobguard.errors import JobguardError, OutcomeUnknown
from jobguard.observe.facts.beats import schedulers
from jobguard.observe.facts.schedules import defined
from jobguard.observe.wording import named
from jobguard.operate.holds import hold_state
from jobguard.runs.records.schedule import StoredSchedule


class StartOutcome(Enum):
    GUARDED = auto()
    # The task is sent as without jobguard. No beat plans this row, so no scheduled run can overlap it.
    ORDINARY = auto()
    NOT_YET = auto()


def how_to_start(row: Any, stored: StoredSchedule | None) -> StartOutcome:
    """Decide how to start a row's task, which must never get the row's former arguments.

    The `stored` schedule may be out of date, because beats read only enabled rows, and take a few seconds.
    """
    if stored is None:
        return StartOutcome.ORDINARY
    if _call_of(row) == (stored.task, stored.args, stored.kwargs):
        return StartOutcome.GUARDED
    # Another job has this name, so no beat will read the row.
    if not stored.is_from_scheduler:
        return StartOutcome.ORDINARY
    # The store does not have the job's arguments, so they cannot be compared.
    if not stored.portable:
        return StartOutcome.GUARDED
    return StartOutcome.NOT_YET if row.enabled else StartOutcome.ORDINARY


def _call_of(row: Any) -> tuple[str, Any, Any] | None:
    try:
        return row.task, json.loads(row.args or "[]"), json.loads(row.kwargs or "{}")
    except ValueError:
        return None


def run_selected(model_admin: Any, request: HttpRequest, queryset: Any) -> Any:
    """Start a guarded run for each row. Return the rows that django-celery-beat has to send itself."""
    actor = schedules.Actor(by=request.user.get_username(), via="web", reason="Run selected tasks")
    rows = list(queryset)
    ordinary = []
    for number, row in enumerate(rows):
        try:
            if number == 0 and (why := project.web_ui().another_environment()):
                text = f"These calls use this site's own broker, and are not guarded, because {why}."
                model_admin.message_user(request, text, messages.WARNING)
                return queryset
            with project.web_ui().store.with_leader() as client:
                start = how_to_start(row, _stored(client, row.name))
                level, text = _carry_out(start, client, row.name, actor)
        # Stop here, because each further row would wait for the same error.
        except JobguardError as error:
            model_admin.message_user(
                request, _failure(error, [row.name for row in rows[number:]]), messages.ERROR
            )
            break
        if start is StartOutcome.ORDINARY:
            ordinary.append(row.pk)
        model_admin.message_user(request, text, level)
    return queryset.filter(pk__in=ordinary)


def _carry_out(start: StartOutcome, client: Client, job: str, actor: schedules.Actor) -> tuple[int, str]:
    """Return the level and the text of the user's message."""
    match start:
        case StartOutcome.GUARDED:
            return _trigger(client, job, actor)
        case StartOutcome.ORDINARY:
            text = f"No beat has read “{job}” as it is now, so this call is not guarded or recorded."
            return messages.WARNING, text
        case StartOutcome.NOT_YET:
            text = f"No beat has read the last edit of “{job}”, so it was not started."
            return messages.ERROR, f"{text} Try again in a few seconds."


def _stored(client: Client, job: str) -> StoredSchedule | None:
    try:
        return defined(client, job).record
    except observe.NotFound:
        return None


def _trigger(client: Client, job: str, actor: schedules.Actor) -> tuple[int, str]:
    warning = observe.overlap(client, job) if schedulers(client).leading else "It waits until a beat leads."
    if hold := hold_state(client).active(client.store_time()):
        warning = f"It waits until the hold by {hold.who} has ended."
    run = schedules.trigger(client, job, actor=actor)
    text = format_html("{} of “{}” is planned. {}", links.to_run(run, "A new run"), job, warning)
    return messages.WARNING if warning else messages.SUCCESS, text


def _failure(error: JobguardError, jobs: list[str]) -> str:
    if not isinstance(error, OutcomeUnknown):
        return f"No run of {named(jobs)} was started: {error}."
    others = f" No run of {named(jobs[1:])} was started." if jobs[1:] else ""
    return f"A run of {jobs[0]} may have started, so look before you try again: {error}.{others}"
