"""Find the scenarios, and play one."""

from pathlib import Path

from jobguard_store.raft.core import Raft
from tests.store.raft.script import Script

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


def play(text: str, core: type[Raft] = Raft) -> str:
    """Return the story with what happens now below each block of commands."""
    script = Script(core)
    played: list[str] = []
    lines = iter(text.splitlines())
    said: list[str] = []
    for line in lines:
        played.append(line)
        if line == "----":
            played += said or ["(nothing)"]
            said = []
            for old in lines:
                if not old:
                    played.append(old)
                    break
        elif line and not line.startswith("#"):
            said += script.run(line)
    assert not said, "the last commands have no ---- under them"
    return "\n".join(played) + "\n"
