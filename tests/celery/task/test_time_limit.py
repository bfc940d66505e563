"""A claim says how long Celery lets its task take."""

from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context

from jobguard.celery.task.time_limit import own_time_limit_s, time_limit_s


@pytest.mark.parametrize(
    ("settings", "options", "sent", "expected"),
    [
        ({}, {}, None, None),
        ({}, {"time_limit": 600, "soft_time_limit": 500}, [None, None], 600),
        ({}, {"soft_time_limit": 500}, None, 500),
        ({}, {"time_limit": 600}, [900, None], 900),
        ({"task_time_limit": 300}, {}, [None, 200], 300),
        ({"task_time_limit": 300}, {"time_limit": 600}, None, 600),
        ({"task_soft_time_limit": 200}, {}, None, 200),
        ({}, {}, ["ten minutes", None], None),
        ({}, {"time_limit": float("inf")}, None, None),
    ],
)
def test_the_message_overrides_the_task_and_the_task_overrides_the_app(
    settings: dict[str, Any], options: dict[str, Any], sent: Any, expected: float | None
) -> None:
    with Celery(broker="memory://", set_as_current=False) as app:
        app.conf.update(settings)

        @app.task(shared=False, **options)
        def work() -> None: ...

        assert time_limit_s(work, Context(timelimit=sent)) == expected


@pytest.mark.parametrize(
    ("options", "sent", "expected"),
    [
        ({}, None, 0),
        ({}, [1800, 1500], 0),
        ({"time_limit": 600}, None, 600),
        ({"soft_time_limit": 60}, None, 60),
        ({}, [7200, None], 7200),
    ],
)
def test_the_apps_limit_is_not_the_tasks_own(options: dict[str, Any], sent: Any, expected: float) -> None:
    with Celery(broker="memory://", set_as_current=False) as app:
        app.conf.update(task_time_limit=1800, task_soft_time_limit=1500)

        @app.task(shared=False, **options)
        def work() -> None: ...

        assert own_time_limit_s(work, Context(timelimit=sent)) == expected
