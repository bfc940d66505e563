"""The set-ups in which the ordinary day is played, and the releases of Celery that they need."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

# Each with the packages of its time, as an application has pinned them. constraints.txt has the newest.
CELERYS = {
    "5.3": ("celery==5.3.6", "kombu==5.3.7", "billiard==4.2.1", "amqp==5.2.0", "redis==5.0.1"),
    "5.4": ("celery==5.4.0", "kombu==5.4.2", "billiard==4.2.1", "amqp==5.3.1", "redis==5.2.1"),
    "5.5": ("celery==5.5.3", "kombu==5.5.4", "billiard==4.2.1", "amqp==5.3.1", "redis==5.2.1"),
    "5.6": ("celery==5.6.3", "kombu==5.6.2", "billiard==4.2.4", "amqp==5.3.1", "redis==6.4.0"),
    "5.7": (),
}


class Setup(NamedTuple):
    celery: str
    pool: str
    broker: str
    exchange: str
    schedule: str
    store: str = "jobguard"  # or the only driver of a project whose store is PostgreSQL
    library: str = "plain"  # or the one that takes a lock when the job `poll` is sent

    def __str__(self) -> str:
        return " ".join(self)


# Every pair of values occurs, except SQS with a topic exchange, which kombu does not offer there.
# The store and the library are no part of the pairs.
_TABLE = """
5.3  prefork  redis     topic   django
5.3  threads  rabbitmq  direct  code
5.3  solo     sqs       direct  code
5.3  gevent   redis     direct  code
5.4  prefork  rabbitmq  direct  django
5.4  threads  sqs       direct  django
5.4  solo     redis     topic   code
5.4  gevent   rabbitmq  topic   django
5.5  prefork  sqs       direct  code
5.5  threads  redis     topic   code
5.5  solo     rabbitmq  direct  django
5.5  gevent   redis     direct  django
5.6  prefork  redis     direct  code
5.6  threads  rabbitmq  topic   django
5.6  solo     redis     direct  django
5.6  gevent   sqs       direct  code
5.7  prefork  rabbitmq  topic   code
5.7  threads  redis     direct  django
5.7  solo     sqs       direct  django
5.7  gevent   rabbitmq  direct  code
5.7  prefork  redis     direct  code    psycopg2
5.7  gevent   redis     direct  code    psycopg2
5.4  prefork  redis     direct  code    jobguard  celery-singleton
5.7  prefork  redis     direct  django  jobguard  celery-once
"""
SETUPS = [Setup(*line.split()) for line in _TABLE.strip().splitlines()]


def packages_of(celery: str) -> Path:
    """Return a folder for PYTHONPATH with that release of Celery. It is installed once, below the venv."""
    pins = CELERYS[celery]
    folder = Path(sys.prefix) / "celery" / "+".join((celery, *pins))
    if not folder.exists():
        folder.parent.mkdir(exist_ok=True)
        installed = Path(tempfile.mkdtemp(dir=folder.parent, prefix=".installing-"))
        pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "install", "--no-deps"]
        if pins:
            subprocess.run([*pip, "--target", installed, *pins], check=True, timeout=280)
        try:
            installed.rename(folder)
        except OSError:
            # Another process has installed the same packages meanwhile.
            if not folder.exists():
                raise
            shutil.rmtree(installed)
    return folder
