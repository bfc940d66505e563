"""One team's installation, set up as the manual says: a store, a broker, a beat, a worker and the web UI.

Alarms go to two chats. A monitor gets the heartbeat, and Prometheus reads the web UI.
"""

import json
import os
import secrets
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from tests.drills.record import Entry, Look, Message
from tests.harness import forked, prometheus, rabbitmq, redis_broker, releases, stores
from tests.harness.actors import Actor
from tests.harness.celery_command import CELERY
from tests.harness.ports import free_ports
from tests.harness.receiver import receiver

_APP = (*CELERY, "-A", "tests.drills.app")
_SCRAPE_S = 15


@dataclass(frozen=True)
class Layout:
    store: stores.Kind = "jobguard"
    nodes: int = 1
    has_rabbitmq: bool = False
    web_sends_alarms: bool = True


class Site:
    """Starts all processes, with their files in `folder`. They end with `stack`."""

    def __init__(self, layout: Layout, folder: Path, release: str | None, stack: ExitStack) -> None:
        self.folder = folder
        self._stack = stack
        build = releases.variables(release) if release else {}
        node = ["env", *map("=".join, build.items()), sys.executable, "-m", "jobguard_store"]
        self.store = stack.enter_context(stores.running(layout.store, folder, layout.nodes, program=node))
        self.other_chat, self._chat, self._monitor = (stack.enter_context(receiver()) for _ in range(3))
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("JOBGUARD_")},
            **build,
            "TMPDIR": str(folder),
            "DRILL_FOLDER": str(folder),
            "DRILL_BROKER": self._start_rabbitmq() if layout.has_rabbitmq else self._start_redis(),
            "JOBGUARD_ENDPOINTS": ",".join(self.store.endpoints),
        }
        alarms = {
            "JOBGUARD_NOTIFY": f"json://127.0.0.1:{self.other_chat.port} json://127.0.0.1:{self._chat.port}",
            "JOBGUARD_HEARTBEAT": self._monitor.url,
            # Otherwise a drill at 09:00 would get one more message.
            "JOBGUARD_DAILY_REPORT": "off",
        }
        self.worker = self._start("worker", [*_APP, "worker", "-c", "2", "-l", "INFO"], {})
        self.beat = self._start("beat", [*_APP, "beat", "-l", "INFO", "-s", f"{folder}/schedule"], alarms)
        self._prometheus = self._start_monitoring(alarms if layout.web_sends_alarms else {}, release)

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
        self._start("web", command, alarms | {"JOBGUARD_WEB_TOKEN": token})
        rules = next(releases.build(release).rglob(prometheus.RULES.name)) if release else prometheus.RULES
        scraping = prometheus.scraping(address, token, self.folder, every_s=_SCRAPE_S, rules=rules)
        return self._stack.enter_context(scraping)

    def _start(self, name: str, command: list[str], variables: dict[str, str]) -> Actor:
        actor = Actor(name, command, self._environment | variables, self.folder / f"{name}.log")
        self._stack.callback(actor.kill)
        actor.ensure()
        return actor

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

    def look(self) -> Look:
        at = time.time()
        status = forked.run([forked.JOBGUARD, "status"], env=self._environment)
        assert "Traceback" not in status.stderr, status.stderr
        return Look(at, status.returncode, status.stdout + status.stderr, self.alerts())
