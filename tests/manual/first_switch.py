"""Begin and end a guide as its readers do: with Celery's own beat before it, and `doctor` after it."""

from tests.harness.pages import Shell
from tests.harness.stores import eventually


def run_former_beat(shell: Shell, celery: str, until: str = "beat: Waking up") -> None:
    """Run a beat without jobguard `until` it logs this. `celery` is a command such as "celery -A shop"."""
    shell.run(f"JOBGUARD_ENABLED=0 {celery} beat --loglevel DEBUG > former-beat.log 2>&1 &")
    eventually(lambda: shell.says("cat former-beat.log", [until]), 240, "the former beat's tick")
    shell.run("kill $!; wait $!")


def see_the_doctor(shell: Shell, celery: str) -> None:
    """Expect no failure. A busy worker may need another try, but no time may heal a trace of another beat."""

    def passes() -> bool:
        code, printed = shell.run(f"{celery} jobguard doctor")
        assert "send the same jobs" not in printed
        return code == 0

    eventually(passes, 240, "doctor finds no failure")
