"""One team's installation, set up as the manual says: a store, a broker, two beats, a worker and the web UI.

Alarms go to two chats, and in some layouts to a mail server. A monitor gets the heartbeat, and Prometheus
reads the web UI. The team's site sends an unscheduled task every few seconds.
"""

import json
import os
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import quote

from celery import Celery
from kombu.exceptions import OperationalError

from jobguard import Client
from jobguard.locking.lock_queue import Contender
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import decode
from tests.celery.setups.table import packages_of
from tests.drills.log_pipe import PipedActor
from tests.drills.record import UNSCHEDULED, Entry, Look, Message
from tests.drills.servers import BrokerKind, Network, Servers, node_program
from tests.harness import debian, forked, prometheus, releases, stores
from tests.harness.celery_command import CELERY
from tests.harness.certificates import Tls
from tests.harness.mailbox import mailbox
from tests.harness.patience import PATIENCE_S
from tests.harness.ports import free_ports
from tests.harness.receiver import receiver

_SCRAPE_S = 15
_UNSCHEDULED_S = 10


@dataclass(frozen=True)
class Build:
    """A release of jobguard, or else today's build, and a release of Celery."""

    release: str | None
    celery: str

    def variables(self) -> dict[str, str]:
        """Return the variables with which a process imports this build."""
        variables = releases.variables(self.release) if self.release else {"PYTHONPATH": str(releases.ROOT)}
        return variables | {"PYTHONPATH": f"{variables['PYTHONPATH']}:{packages_of(self.celery)}"}


@dataclass(frozen=True)
class Layout:
    """How a site differs from the usual one. `scheduler` names a class in the module of the drills' app.

    Each reply to remote control is in transit for `reply_transit_s`, besides the broker's distance.
    """

    store: stores.Kind = "jobguard"
    nodes: int = 1
    has_tls: bool = False
    broker: BrokerKind = BrokerKind.REDIS
    has_frequent_jobs: bool = True
    scheduler: str = "GuardedScheduler"
    web_sends_alarms: bool = True
    has_mail: bool = False
    has_false_clocks: bool = False
    workers: int = 1
    are_workers_apart: bool = False
    worker_options: tuple[str, ...] = ()
    reply_transit_s: float = 0.0
    app: str = "tests.drills.app"


class Site:
    """Starts all processes, with their files in `folder`. They end with `stack`."""

    def __init__(self, layout: Layout, folder: Path, build: Build, stack: ExitStack) -> None:
        self.layout = layout
        self.folder = folder
        self.build = build
        self._stack = stack
        self.tls = Tls.make(folder / "tls") if layout.has_tls else None
        node = node_program(build.release, *map("=".join, self._clock_of("store").items()))
        running = stores.running(layout.store, folder, layout.nodes, tls=self.tls, program=node)
        self.store = stack.enter_context(running)
        self.servers = servers = Servers(
            self.store, layout.broker, folder, stack, are_workers_apart=layout.are_workers_apart
        )
        self.other_chat, self._chat, self._monitor = (stack.enter_context(receiver()) for _ in range(3))
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("JOBGUARD_")},
            **build.variables(),
            **(self.tls.environment if self.tls else {}),
            "TMPDIR": str(folder),
            "DRILL_FOLDER": str(folder),
            "DRILL_BROKER_OPTIONS": json.dumps(servers.broker_options),
            "DRILL_SCHEDULER": layout.scheduler,
            "DRILL_REPLY_TRANSIT_S": str(layout.reply_transit_s),
            "DRILL_FREQUENT": str(int(layout.has_frequent_jobs)),
            "DRILL_NIGHT": str((time.gmtime().tm_hour + 12) % 24),
            "DRILL_BOOTED": str(time.time() - time.monotonic()),
        }
        self.alarms = alarms = {
            "JOBGUARD_NOTIFY": f"json://127.0.0.1:{self.other_chat.port} json://127.0.0.1:{self._chat.port}",
            "JOBGUARD_HEARTBEAT": self._monitor.url,
            # Otherwise a drill at 09:00 would get one more message.
            "JOBGUARD_DAILY_REPORT": "off",
        }
        if layout.has_mail:
            self.mail = stack.enter_context(mailbox())
            alarms["JOBGUARD_NOTIFY"] += f" {self.mail.url}"
        self.workers = [self.start_worker(f"worker{host}", {}) for host in range(layout.workers)]
        self.beats = [self.start_beat(f"beat{host}", alarms | self._clock_of("beats")) for host in range(2)]
        self.worker = self.workers[0]
        self._prometheus = self._start_monitoring(alarms if layout.web_sends_alarms else {})
        self._sending = threading.Lock()
        self._unscheduled_sent = 0
        self._start_unscheduled_tasks()

    def start_worker(self, name: str, variables: dict[str, str]) -> PipedActor:
        options = ("-n", name, "-c", "3", "-l", "INFO", *self.layout.worker_options)
        command = [*CELERY, "-A", self.layout.app, "worker", *options]
        return self._start(name, command, self.servers.of_workers, self._clock_of("others") | variables)

    def start_beat(self, name: str, variables: dict[str, str]) -> PipedActor:
        command = [*CELERY, "-A", self.layout.app, "beat", "-l", "INFO", "-s", str(self.folder / name)]
        return self._start(name, command, self.servers.of_beats, variables)

    def _start_monitoring(self, alarms: dict[str, str]) -> str:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        token = secrets.token_hex(32)
        command = [forked.JOBGUARD, "web", "--bind", address]
        variables = alarms | self._clock_of("others") | {"JOBGUARD_WEB_TOKEN": token}
        self.web = self._start("web", command, self.servers.of_beats, variables)
        release = self.build.release
        rules = next(releases.build(release).rglob(prometheus.RULES.name)) if release else prometheus.RULES
        scraping = prometheus.scraping(address, token, self.folder, every_s=_SCRAPE_S, rules=rules)
        return self._stack.enter_context(scraping)

    def _start(
        self, name: str, command: list[str], network: Network, variables: dict[str, str]
    ) -> PipedActor:
        environment = self._environment | self.servers.variables(network) | variables
        actor = PipedActor(name, command, environment, self.folder / f"{name}.log")
        self._stack.callback(actor.kill_group)
        actor.ensure()
        return actor

    def _start_unscheduled_tasks(self) -> None:
        has_ended = threading.Event()

        def send() -> None:
            while not has_ended.wait(_UNSCHEDULED_S):
                # The site shows an error page while the broker fails.
                with self._sending, suppress(OperationalError), self.app() as app:
                    app.send_task("thumbnail", retry=False)
                    self._unscheduled_sent += 1

        threading.Thread(target=send, daemon=True).start()
        self._stack.callback(has_ended.set)

    @contextmanager
    def between_unscheduled_tasks(self) -> Iterator[None]:
        """Wait until all unscheduled tasks have succeeded, and send no further one during the block."""

        def are_done() -> bool:
            return sum(run.job == UNSCHEDULED for run in self.ledger("successes")) >= self._unscheduled_sent

        with self._sending:
            stores.eventually(are_done, PATIENCE_S, "the unscheduled tasks")
            yield

    def app(self) -> Celery:
        """Return an app for the team's own calls, which is near the broker."""
        options = {"socket_timeout": 5, "max_retries": 0}
        return Celery(broker=self.servers.broker_urls()[0], broker_transport_options=options)

    # --- what the team does -----------------------------------------------------------------------

    def command(self, *words: str) -> None:
        forked.run([forked.JOBGUARD, *words], check=True, env=self._operators_environment())

    def follow_advice(self, command: str) -> None:
        """Enter a command if `status` advises it."""
        if f"jobguard {command}" in self.look().text:
            self.command(*command.split())

    def restart_with_new_passwords(self) -> None:
        networks = [(self.workers, self.servers.of_workers), ([*self.beats, self.web], self.servers.of_beats)]
        for actors, network in networks:
            for actor in actors:
                actor.environment |= self.servers.variables(network)
                actor.kill_group()
                actor.ensure()

    def switch_build(self, release: str | None) -> None:
        """Let all services use that release from their next start."""
        self.build = replace(self.build, release=release)
        for actor in (*self.workers, *self.beats, self.web):
            actor.environment |= self.build.variables()

    def set_clocks(self, ahead_s: int, *groups: str) -> None:
        """Set the clocks of the "beats", the "store" or the "others"."""
        for group in groups:
            new = self.folder / "new.clock"
            new.write_text(f"{ahead_s:+d}\n")
            new.replace(self.folder / f"{group}.clock")

    def _clock_of(self, group: str) -> dict[str, str]:
        if not self.layout.has_false_clocks:
            return {}
        self.set_clocks(0, group)
        (faketime,) = debian.program(*debian.FAKETIME).rglob("libfaketimeMT.so.1")
        return {
            "PYTHONPATH": f"{self.build.variables()['PYTHONPATH']}:{Path(__file__).with_name('false_clock')}",
            "LD_PRELOAD": str(faketime),
            "FAKETIME_TIMESTAMP_FILE": str(self.folder / f"{group}.clock"),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def _operators_environment(self) -> dict[str, str]:
        return self._environment | self.servers.variables(self.servers.of_beats)

    # --- what the team sees -----------------------------------------------------------------------

    def leader(self) -> PipedActor:
        with Client(self.servers.store_urls()) as client:
            contenders = client.prefix(Keys(client.namespace).prefix("elections", "beat")).kvs
        first = decode(min(contenders, key=lambda kv: kv.create_revision).value, Contender)
        return next(beat for beat in self.beats if beat.pid == first.pid)

    def claimed_jobs(self) -> set[str]:
        with Client(self.servers.store_urls()) as client:
            keys = Keys(client.namespace)
            return {keys.parts(kv.key)[1] for kv in client.prefix(keys.prefix("active")).kvs}

    def ledger(self, page: str) -> list[Entry]:
        path = self.folder / page
        # The last line may be half written.
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Entry(**json.loads(line)) for line in lines]

    def messages(self, since: float = 0.0) -> list[Message]:
        posts = [(post.at, json.loads(post.body)) for post in self._chat.requests if post.at >= since]
        return [
            Message(at, post["title"].removeprefix("jobguard: "), post["type"], post["message"])
            for at, post in posts
        ]

    def heartbeats(self) -> list[float]:
        return [request.at for request in self._monitor.requests]

    def is_scraped(self) -> bool:
        return bool(prometheus.ask(self._prometheus, "query?query=jobguard_build_info").get("result"))

    def alerts(self) -> list[str]:
        return sorted({rule for rule, _ in prometheus.firing(self._prometheus)})

    def alerts_since(self, since: float) -> list[str]:
        query = quote(f'ALERTS{{alertstate="firing"}}[{time.time() - since:.0f}s]')
        fired = prometheus.ask(self._prometheus, f"query?query={query}")["result"]
        return sorted({"{alertname} ({severity})".format_map(series["metric"]) for series in fired})

    def look(self) -> Look:
        at = time.time()
        status = forked.run([forked.JOBGUARD, "status"], env=self._operators_environment())
        assert "Traceback" not in status.stderr, status.stderr
        return Look(at, status.returncode, status.stdout + status.stderr, self.alerts())
