"""The doctor examines the brokers and stores of the plugin's tests."""

from tests.celery.conftest import (
    bench,
    broker_url,
    campaigns_end_in_their_test,
    rabbitmq_server,
    rabbitmq_url,
    redis_url,
    store,
    tasks_and_apps_stay_in_their_test,
)

__all__ = [
    "bench",
    "broker_url",
    "campaigns_end_in_their_test",
    "rabbitmq_server",
    "rabbitmq_url",
    "redis_url",
    "store",
    "tasks_and_apps_stay_in_their_test",
]
