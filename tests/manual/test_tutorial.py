"""A reader follows docs/tutorial.md, and sees what the page shows.

Every command runs as it is written, also pip's. Only the ports, the folder and the job's hour are the test's.
Output may differ in times, ids, ports and the names of the host and the user.
"""

import os
import pwd
import re
import socket
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.harness import redis_program
from tests.harness.pages import Shell, steps
from tests.harness.ports import free_ports
from tests.harness.stores import eventually

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "tutorial.md").read_text()
USER, HOST = pwd.getpwuid(os.geteuid()).pw_name, socket.gethostname()
ONLY_READS = ("jobguard status", "jobguard runs list", "jobguard runs show", "cat ")
VARYING = {
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(Z| UTC)": "TIME",
    r"([\d.]+ (s|min) )+(?=after the first alarm)": "TIME ",
    r"(?<=  )[\d.]+ s(?=  )": "TOOK",
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "ID",
    r"pid \d+  +\d+  ": "pid ID  TOKEN  ",
    r"pid \d+": "pid ID",
    r" JOBGUARD_ENDPOINTS=http://127\.0\.0\.1:\d+": "",  # an alarm names any port but the default
    "\N{ZERO WIDTH SPACE}": "",  # follows each @ in an alarm
    r"(?<=\S)  +": "  ",  # a column is as wide as its values
}


def masked(text: str, user: str, host: str) -> str:
    for varying, mask in VARYING.items():
        text = re.sub(varying, mask, text)
    text = re.sub(rf"(?:(?<=sudo -u )|(?<=Started by: )){re.escape(user)}\b", "USER", text)
    return re.sub(rf"\b{re.escape(host)}(?= pid| and enter)", "HOST", text).strip()


class Reader:
    """A terminal in the checkout, with job control. `~` is `home`."""

    def __init__(self, home: Path) -> None:
        self.home, self.shell = home, Shell(ROOT)
        self.broker, self.inbox, self.store, peer = free_ports(4)
        self.hour = (datetime.now(UTC).hour + 12) % 24  # so that no scheduled run joins those of the page
        self.shell.run("set -m; unset PYTHONPATH PYTHONDONTWRITEBYTECODE")
        for name, value in {
            "LOGNAME": USER,
            "PIP_CONSTRAINT": ROOT / "constraints.txt",
            "JOBGUARD_STORE_LISTEN_CLIENT_URLS": f"http://127.0.0.1:{self.store}",
            "JOBGUARD_STORE_LISTEN_PEER_URLS": f"http://127.0.0.1:{peer}",
            "JOBGUARD_SESSION_TTL": 120,  # a busy machine must not look like an outage
            "JOBGUARD_TIMEOUT": 60,
        }.items():
            self.shell.run(f"export {name}={value}")

    def moved(self, text: str) -> str:
        for there, here in {
            r"(~|/home/you)/": f"{self.home}/",
            r"\b6390\b": str(self.broker),
            r"(?<=:)8025\b": str(self.inbox),
            r"(?<=:)2379\b": str(self.store),
            r"hour=3\b": f"hour={self.hour}",
        }.items():
            text = re.sub(there, here, text)
        return text

    def follow(self, page: str) -> None:
        for name, kind, block in re.findall(r"(?:`(\S+)`:\n\n)?^```(\w*)\n(.*?)^```", page, re.M | re.S):
            if kind == "python":
                with (self.home / "tutorial" / name).open("a") as file:
                    file.write(self.moved(block))
                continue
            assert kind == "console"
            for command, *lines in steps(self.moved(block)):
                self.type(command, masked("\n".join(lines), "you", "laptop"))

    def type(self, command: str, shown: str) -> None:
        """Run a command, and compare its output. Repeat it meanwhile, if it only reads."""
        failing = command == "jobguard status" and not shown.startswith("All is well.")

        def outcome() -> tuple[int, str]:
            code, printed = self.shell.run(command)
            return code, "" if command.startswith("pip ") else masked(printed, USER, HOST)

        if command.startswith(ONLY_READS):
            eventually(lambda: outcome() == (int(failing), shown), 240, f"`{command}` prints:\n{shown}\n")
        else:
            assert outcome() == (0, shown)

    def close(self) -> None:
        self.shell.close()


@pytest.mark.release
@pytest.mark.timeout(1500)
def test_a_reader_sees_what_the_tutorial_shows(tmp_path: Path) -> None:
    redis_program.program()
    with closing(Reader(tmp_path)) as reader:
        reader.follow(PAGE)
        eventually(lambda: not reader.shell.running(), 240, "the last step ends every process")
    assert (tmp_path / "tutorial" / "worker.log").read_text().count("Sent the digest to") == 2
