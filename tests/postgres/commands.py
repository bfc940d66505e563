"""Run `jobguard` on a store in PostgreSQL."""

import re

from click.testing import CliRunner, Result

from jobguard.cli import main
from tests.harness.postgres import PASSWORD

OF_NODES = re.compile(r"\b(nodes?|members?|quorum|majority)\b", re.IGNORECASE)


def run(url: str, line: str, timeout: str = "60") -> Result:
    runner = CliRunner(env={"JOBGUARD_ENDPOINTS": url, "JOBGUARD_TIMEOUT": timeout})
    result = runner.invoke(main, line, catch_exceptions=False)
    assert PASSWORD not in result.output
    return result
