"""Compare a read of `jobguard.Config` in a Django site with Celery, with and without an explicit client."""

import tempfile
from pathlib import Path
from timeit import Timer

from celery import Celery
from django.conf import settings

import jobguard
from tests.harness.stores import running


def microseconds(config: jobguard.Config) -> float:
    config["sale"] = True
    timer = Timer(lambda: config["sale"])
    reads, _ = timer.autorange()
    best_s = min(timer.repeat(repeat=9, number=reads))
    config.close()
    return best_s / reads * 1e6


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, running("jobguard", Path(folder)) as store:
        settings.configure(CELERY_JOBGUARD_ENDPOINTS=store.endpoints)
        Celery("shop").config_from_object("django.conf:settings", namespace="CELERY")
        explicit = microseconds(jobguard.Config("flags", jobguard.client()))
        implicit = microseconds(jobguard.Config("flags"))
    print(f"{explicit:.1f} µs with a client, {implicit:.1f} µs without: {implicit / explicit:.1f} times that")


if __name__ == "__main__":
    main()
