"""Compare a read of `jobguard.Config` in a Django site with Celery, with and without an explicit client."""

import os
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from timeit import timeit

from celery import Celery

import jobguard
from tests.harness.stores import running

READS = 500
ROUNDS = 30


def microseconds(config: jobguard.Config) -> float:
    return timeit(lambda: config["sale"], timer=time.thread_time, number=READS) / READS * 1e6


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, running("jobguard", Path(folder)) as store:
        Path(folder, "shop_settings.py").write_text(f"CELERY_JOBGUARD_ENDPOINTS = {store.endpoints!r}")
        sys.path.append(folder)
        os.environ["DJANGO_SETTINGS_MODULE"] = "shop_settings"
        Celery("shop").config_from_object("django.conf:settings", namespace="CELERY")
        configs = (jobguard.Config("flags", jobguard.client()), jobguard.Config("flags"))
        for config in configs:
            config["sale"] = True
        # They take turns, so that other load on the machine slows both alike.
        rounds = [[microseconds(config) for config in configs] for _ in range(ROUNDS)]
        for config in configs:
            config.close()
    explicit, implicit = map(median, zip(*rounds, strict=True))
    print(f"{explicit:.1f} µs with a client, {implicit:.1f} µs without: {implicit / explicit:.1f} times that")


if __name__ == "__main__":
    main()
