"""Tasks with limits, which write into a ledger when they begin and end."""

import os
import time

from celery import Celery

app = Celery("task_limits", broker=os.environ["LIMITS_BROKER"])


def note(event: str, customer: str) -> None:
    with open(os.environ["LIMITS_LEDGER"], "a") as ledger:
        ledger.write(f"{event} {customer} {time.time()}\n")


def work(customer: str, seconds: float) -> None:
    note("began", customer)
    time.sleep(seconds)
    note("ended", customer)


@app.task(name="plain")  # type: ignore[untyped-decorator]
def plain(customer: str, seconds: float) -> None:
    work(customer, seconds)


@app.task(name="two", jobguard={"limit": ["customer"], "at_most": 2})  # type: ignore[untyped-decorator]
def two(customer: str, seconds: float) -> None:
    work(customer, seconds)


@app.task(name="rate", jobguard={"limit": ["customer"], "at_most": 100, "per": "3s"})  # type: ignore[untyped-decorator]
def rate(customer: str, seconds: float) -> None:
    work(customer, seconds)
