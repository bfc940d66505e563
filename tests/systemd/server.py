"""The server of docs/django.md before jobguard comes, and an operator who pastes the manual's commands."""

import mailbox
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from email.header import decode_header, make_header
from pathlib import Path

from tests.harness import releases
from tests.harness.pages import blocks, shows, steps
from tests.harness.patience import OutOfTime
from tests.harness.releases import ROOT
from tests.manual.example_site import EXAMPLE
from tests.systemd.container import PATIENCE_S, Container

FORMER = releases.LATEST
PROJECT = ("django", "django-celery-beat", "celery[redis]")
CHECKS = re.compile(r"jobguard (status|doctor|notify test|store import .* --from)\b")
"""The commands that the manual says to repeat. All others must work the first time."""
ADVICE = {"The beats: alone", "The schedule: held up", "The schedule: undone runs", "1 job: paused"}
"""What `status` lists after a restart or a pause. The manual counts that as healthy."""

UNIT = """[Unit]
After={after}
[Service]
User={user}
WorkingDirectory=/srv/proj
ExecStart={command}
Restart=always
KillMode=mixed
TimeoutStopSec=600
[Install]
WantedBy=multi-user.target
"""
CELERY = "/srv/proj/.venv/bin/celery -A shop"
SMTP = "/usr/bin/python3 -m aiosmtpd -n -l 127.0.0.1:25 -c aiosmtpd.handlers.Mailbox /var/mail/ops"
SERVICES = {
    "shop-worker": ("proj", "redis-server.service", f"{CELERY} worker --concurrency 2 --loglevel INFO"),
    "shop-beat": ("proj", "redis-server.service", f"{CELERY} beat --loglevel INFO"),
    "relay": ("root", "network.target", SMTP),
}
ADD_JOBS = """
from django_celery_beat.models import CrontabSchedule, IntervalSchedule, PeriodicTask
each_minute = CrontabSchedule.objects.create()
rarely = IntervalSchedule.objects.create(every=99, period="days")
PeriodicTask.objects.create(name="invoices", task="shop.send_invoices", crontab=each_minute)
PeriodicTask.objects.create(name="report", task="shop.report", interval=rarely)
"""


def section(page: str, heading: str) -> str:
    """Return the text of a page from this heading to the next one of any level."""
    _, text = re.split(rf"^#+ {re.escape(heading)}\n", (ROOT / "docs" / page).read_text(), flags=re.MULTILINE)
    return re.split(r"^#+ ", text, flags=re.MULTILINE)[0]


def well_despite_advice(printed: str) -> str:
    """Put "All is well" before a status that has only the advice which the recipes cause."""
    summary, *problems = printed.split("\n\n")
    is_expected = {re.split("\n| since ", each)[0] for each in problems} <= ADVICE
    is_well = (
        summary.startswith("Nothing is urgent.") and is_expected and not re.search("failed|lost", printed)
    )
    return f"All is well.\n{printed}" if is_well else printed


def collect_wheels(folder: Path) -> None:
    """Build this checkout into `new` and the former release into `former`, and download what they need."""
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    folder.mkdir()
    releases.export(FORMER, folder / "former.tar")
    for name, source in (("new", ROOT), ("former", folder / "former.tar")):
        subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", folder / name, source], check=True)
        (wheel,) = (folder / name).iterdir()
        options = ["--only-binary=:all:", f"--constraint={ROOT}/constraints.txt"]
        subprocess.run(
            [*pip, "download", *options, "--dest", folder, f"{wheel}[all,postgres]", *PROJECT], check=True
        )


class Server(Container):
    """A container with the shop and a mail server. `stand_ins` replace the manual's placeholders."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.stand_ins = {"https://monitor.example.org": "http://monitor.example.org"}
        self._exported = ""

    # --- before jobguard

    def install_the_shop(self) -> None:
        self.install_python()
        collect_wheels(self.path("/wheels"))
        self.append("/etc/pip.conf", "[global]\nno-index = true\nfind-links = /wheels\nquiet = 1\n")
        hosts = " ".join(f"{name}.example.org" for name in ("app1", "relay", "monitor"))
        self.path("/etc/hostname").write_text("app1\n")
        self.path("/etc/hosts").write_text(f"127.0.0.1 localhost app1 {hosts}\n")
        project = self.path("/srv/proj")
        shutil.copytree(EXAMPLE, project, ignore=shutil.ignore_patterns("*.db", "*.jobguard", "__pycache__"))
        shutil.copy(Path(__file__).with_name("tasks.py"), project / "shop")
        settings = project / "shop" / "settings.py"
        settings.write_text(re.sub(r".*jobguard\.fencing.*\n", "", settings.read_text()))
        (project / "add_jobs.py").write_text(ADD_JOBS)
        (project / "ledger").touch()
        site = "server { listen 80; location /ping/ { return 200; } include /srv/proj/nginx.conf; }\n"
        self.path("/etc/nginx/sites-available/default").write_text(site)
        for name, (user, after, command) in SERVICES.items():
            unit = UNIT.format(user=user, after=after, command=command)
            self.append(f"/etc/systemd/system/{name}.service", unit)
        self.boot()
        self.run("useradd --system --home-dir /srv/proj proj && chown -R proj /srv/proj")
        for command in (
            "python3 -m venv .venv",
            f".venv/bin/pip install {' '.join(map(repr, PROJECT))}",
            ".venv/bin/python manage.py migrate --verbosity 0",
            ".venv/bin/python manage.py shell < add_jobs.py",
        ):
            self.run(f"sudo -u proj {command}")
        self.run(f"systemctl enable {' '.join(SERVICES)}")
        self.shut_down()

    def offer(self, placeholder: str, release: str) -> None:
        """Let a path in the manual stand for the wheel of the release `new` or `former`."""
        (wheel,) = self.path(f"/wheels/{release}").iterdir()
        self.stand_ins[placeholder] = f"/wheels/{release}/{wheel.name}"

    # --- what the operator does

    def filled_in(self, text: str) -> str:
        for placeholder, value in self.stand_ins.items():
            text = text.replace(placeholder, value)
        return text

    def follow(self, *console_blocks: str) -> None:
        for command, *lines in steps(self.filled_in("".join(console_blocks))):
            if command.startswith("export "):  # each command gets a new shell, so keep the values
                self._exported = self.attempt(f"{self._exported}\n{command}\nexport -p").stdout
            elif CHECKS.search(command):
                self.check(command, *lines)
            else:
                assert shows(self.run(command), lines), lines

    def recipe(self, page: str, heading: str) -> None:
        self.follow(*blocks(section(page, heading), "console"))

    def run(self, command: str) -> str:
        done = self._type(command)
        assert done.returncode == 0, f"{command}\n{done.stdout}"
        return done.stdout

    def check(self, command: str, *lines: str) -> None:
        """Repeat a command until it prints `lines`."""

        def says_so() -> bool:
            return shows(well_despite_advice(self._type(command).stdout), [*lines])

        self.wait_until(says_so, f"`{command}` says {lines}")

    def _type(self, command: str) -> subprocess.CompletedProcess[str]:
        done = self.attempt(f"{self._exported}\ncd /srv/proj\n{command}")
        print(f"{time.strftime('%T')} $ {command}\n{done.stdout}", end="", flush=True)
        return done

    # --- what the operator sees

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + PATIENCE_S / 2
        while not condition():
            if time.monotonic() >= deadline:
                raise OutOfTime(f"it never happened that {what}")
            time.sleep(3)

    def ledger(self) -> list[list[str]]:
        """Return the job, the planned time and the sender of each run."""
        return [line.split() for line in self.path("/srv/proj/ledger").read_text().splitlines()]

    def wait_for_a_run(self, job: str, by: str = "jobguard") -> None:
        before = len(self.ledger())
        self.wait_until(lambda: [job, by] in (run[::2] for run in self.ledger()[before:]), f"{by} ran {job}")

    def assert_no_run_was_repeated(self) -> None:
        runs = Counter((job, planned) for job, planned, _ in self.ledger())
        assert [run for run, times in runs.items() if times > 1] == []

    def assert_healthy(self) -> None:
        self.wait_for_a_run("digest")
        self.check(
            "sudo -u proj /opt/jobguard/bin/jobguard status --config-dir /etc/jobguard/app", "All is well."
        )
        self.assert_no_run_was_repeated()

    def subjects(self) -> list[str]:
        mails = mailbox.Maildir(self.path("/var/mail/ops"), create=False)
        return [" ".join(str(make_header(decode_header(each["Subject"]))).split()) for each in mails]

    def wait_for_a_mail(self, words: str) -> None:
        self.wait_until(lambda: any(words in each for each in self.subjects()), f"a mail said '{words}'")
