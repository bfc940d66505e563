"""One team's installation, set up as the manual says: a store, a broker, a beat, a worker and the web UI.

Alarms go to two chats, and in some layouts to a mail server.
A monitor gets the heartbeat, and Prometheus reads the web UI.
"""

import json
import os
import secrets
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

from tests.drills.record import Entry, Look, Message
from tests.harness import forked, prometheus, rabbitmq, redis_broker, releases, stores
from tests.harness.actors import Actor
from tests.harness.celery_command import CELERY
from tests.harness.mailbox import mailbox
from tests.harness.ports import free_ports
from tests.harness.receiver import receiver

_SCRAPE_S = 15


@dataclass(frozen=True)
class Layout:
    """Each of the `hosts` runs a worker and a beat of the `app`."""

    store: stores.Kind = "jobguard"
    nodes: int = 1
    has_rabbitmq: bool = False
    web_sends_alarms: bool = True
    has_mail: bool = False
    hosts: int = 1
    app: str = "tests.drills.app"


def build_variables(release: str | None) -> dict[str, str]:
    """Return the variables with which a process imports that release, or else today's build."""
    return releases.variables(release) if release else {"PYTHONPATH": str(releases.ROOT)}


def node_program(release: str | None) -> list[str]:
    return ["env", *map("=".join, build_variables(release).items()), sys.executable, "-m", "jobguard_store"]


class Site:
    """Starts all processes, with their files in `folder`. They end with `stack`."""

    def __init__(self, layout: Layout, folder: Path, release: str | None, stack: ExitStack) -> None:
        self.layout = layout
        self.folder = folder
        self._stack = stack
        node = node_program(release)
        self.store = stack.enter_context(stores.running(layout.store, folder, layout.nodes, program=node))
        self.other_chat, self._chat, self._monitor = (stack.enter_context(receiver()) for _ in range(3))
        self.broker_url = self._start_rabbitmq() if layout.has_rabbitmq else self._start_redis()
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("JOBGUARD_")},
            **build_variables(release),
            "TMPDIR": str(folder),
            "DRILL_FOLDER": str(folder),
            "DRILL_BROKER": self.broker_url,
            "JOBGUARD_ENDPOINTS": ",".join(self.store.endpoints),
        }
        alarms = {
            "JOBGUARD_NOTIFY": f"json://127.0.0.1:{self.other_chat.port} json://127.0.0.1:{self._chat.port}",
            "JOBGUARD_HEARTBEAT": self._monitor.url,
            # Otherwise a drill at 09:00 would get one more message.
            "JOBGUARD_DAILY_REPORT": "off",
        }
        if layout.has_mail:
            self.mail = stack.enter_context(mailbox())
            alarms["JOBGUARD_NOTIFY"] += f" {self.mail.url}"
        self.workers = [self._start_worker(f"worker{host}") for host in range(layout.hosts)]
        self.beats = [self._start_beat(f"beat{host}", alarms) for host in range(layout.hosts)]
        self.worker = self.workers[0]
        self.beat = self.beats[0]
        self._prometheus = self._start_monitoring(alarms if layout.web_sends_alarms else {}, release)

    def _start_worker(self, name: str) -> Actor:
        command = [*CELERY, "-A", self.layout.app, "worker", "-n", name, "-c", "2", "-l", "INFO"]
        return self._start(name, command, {})

    def _start_beat(self, name: str, alarms: dict[str, str]) -> Actor:
        command = [*CELERY, "-A", self.layout.app, "beat", "-l", "INFO", "-s", str(self.folder / name)]
        return self._start(name, command, alarms)

    def _start_redis(self) -> str:
        (port,) = free_ports(1)
        self.redis = redis_broker.Server(self.folder, port)
        self._stack.callback(self.redis.kill)
        self.redis_pid = self.redis.start()
        self.redis_url = f"redis://127.0.0.1:{port}/0"
        return self.redis_url

    def _start_rabbitmq(self) -> str:
        self.rabbitmq = self._stack.enter_context(rabbitmq.running(self.folder / "rabbitmq"))
        return self.rabbitmq.url

    def _start_monitoring(self, alarms: dict[str, str], release: str | None) -> str:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        token = secrets.token_hex(32)
        command = [forked.JOBGUARD, "web", "--bind", address]
        self.web = self._start("web", command, alarms | {"JOBGUARD_WEB_TOKEN": token})
        rules = next(releases.build(release).rglob(prometheus.RULES.name)) if release else prometheus.RULES
        scraping = prometheus.scraping(address, token, self.folder, every_s=_SCRAPE_S, rules=rules)
        return self._stack.enter_context(scraping)

    def _start(self, name: str, command: list[str], variables: dict[str, str]) -> Actor:
        actor = Actor(name, command, self._environment | variables, self.folder / f"{name}.log")
        self._stack.callback(actor.kill)
        actor.ensure()
        return actor

    def command(self, *words: str) -> None:
        forked.run([forked.JOBGUARD, *words], check=True, env=self._environment)

    # --- what the team sees -----------------------------------------------------------------------

    def ledger(self, page: str) -> list[Entry]:
        path = self.folder / page
        lines = path.read_text().splitlines() if path.exists() else []
        return [Entry(**json.loads(line)) for line in lines]

    def messages(self, since: float = 0.0) -> list[Message]:
        posts = [(post.at, json.loads(post.body)) for post in self._chat.requests if post.at >= since]
        return [Message(at, post["title"].removeprefix("jobguard: "), post["type"]) for at, post in posts]

    def heartbeats(self) -> list[float]:
        return [request.at for request in self._monitor.requests]

    def is_scraped(self) -> bool:
        return bool(prometheus.ask(self._prometheus, "query?query=jobguard_build_info").get("result"))

    def alerts(self) -> list[str]:
        return sorted({rule for rule, _ in prometheus.firing(self._prometheus)})

    def alerts_since(self, since: float) -> list[str]:
        query = quote(f'ALERTS{{alertstate="firing"}}[{time.time() - since:.0f}s]')
        fired = prometheus.ask(self._prometheus, f"query?query={query}")["result"]
        return sorted({series["metric"]["alertname"] for series in fired})

    def look(self) -> Look:
        at = time.time()
        status = forked.run([forked.JOBGUARD, "status"], env=self._environment)
        assert "Traceback" not in status.stderr, status.stderr
        return Look(at, status.returncode, status.stdout + status.stderr, self.alerts())
