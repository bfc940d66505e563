"""The commands of docs/containers.md, and a team that follows them."""

from dataclasses import dataclass
from pathlib import Path

from tests.harness.mailbox import Mailbox
from tests.harness.pages import Shell, blocks, shows, steps
from tests.harness.receiver import Receiver
from tests.harness.source_tree import ROOT
from tests.harness.stores import eventually
from tests.harness.wheel import Environment
from tests.manual.your_project import WITH_POSTGRESQL

PAGE = (ROOT / "docs" / "containers.md").read_text()
(REQUIREMENT,) = blocks(WITH_POSTGRESQL, "text")
VARIABLES = "".join(blocks(WITH_POSTGRESQL + PAGE, "ini"))
CHECKS = steps(blocks(WITH_POSTGRESQL, "console")[-1])
ALARM = blocks((ROOT / "docs" / "alarms.md").read_text(), "text")[0]
(HOLD,) = blocks(PAGE, "text")
(INSTALL, RELEASE, START), (PROBE,) = map(steps, blocks(PAGE, "console"))
(PROCFILE,) = blocks(PAGE, "procfile")
REPOSITORY = "git+https://git.example.org/jobguard.git@COMMIT"


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(f"\n{text}")


@dataclass
class Team:
    """A project on PostgreSQL that knows nothing of jobguard yet, and a shell in its folder."""

    shop: Path
    venv: Environment
    shell: Shell
    site: str
    database_url: str
    mail: Mailbox
    monitor: Receiver

    def run(self, command: str, *lines: str) -> str:
        code, printed = self.shell.run(command)
        assert code == 0
        assert shows(printed, list(lines))
        return printed

    def wait_for(self, command: str, *lines: str) -> None:
        def succeeds() -> bool:
            code, printed = self.shell.run(command)
            return code == 0 and shows(printed, list(lines))

        eventually(succeeds, 180, f"{command} prints {lines}")

    def mail_about(self, subject: str) -> str:
        def found() -> list:
            return [each for each in self.mail.mails if subject in each["Subject"]]

        mail = eventually(found, 240, f"the mail {subject} arrives")[0]
        return f"{mail['Subject']}\n{mail.get_body('plain').get_content()}"
