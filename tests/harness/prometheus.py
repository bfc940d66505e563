"""Run Debian's Prometheus with the alert rules that users copy."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

from tests.harness import debian
from tests.harness.ports import free_ports

RULES = Path(__file__).parents[2] / "examples" / "prometheus" / "jobguard.rules.yml"


@contextmanager
def scraping(address: str, token: str, folder: Path, *, every_s: int, rules: Path = RULES) -> Iterator[str]:
    """Let Prometheus read the metrics of the web UI at `address`. Return the URL of its API."""
    (port,) = free_ports(1)
    (folder / "token").write_text(token)
    scraped = {
        "job_name": "jobguard",
        "authorization": {"credentials_file": str(folder / "token")},
        "static_configs": [{"targets": [address]}],
    }
    config = {
        "global": {"scrape_interval": f"{every_s}s", "evaluation_interval": f"{every_s}s"},
        "rule_files": [str(rules)],
        "scrape_configs": [scraped],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))  # which is YAML, too
    command = [
        str(debian.program(*debian.PROMETHEUS) / "prometheus"),
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/prometheus",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (folder / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        yield f"http://127.0.0.1:{port}/api/v1"
    finally:
        process.terminate()
        process.wait(30)


def firing(prometheus: str) -> set[tuple[str, str | None]]:
    alerts = [each for each in ask(prometheus, "alerts").get("alerts", ()) if each["state"] == "firing"]
    return {(each["labels"]["alertname"], each["labels"].get("schedule")) for each in alerts}


def ask(prometheus: str, path: str) -> dict[str, Any]:
    """Return the data of Prometheus's answer, which is empty while it starts."""
    try:
        with urlopen(f"{prometheus}/{path}", timeout=10) as answer:
            data: dict[str, Any] = json.load(answer)["data"]
            return data
    except HTTPError as refusal:
        refusal.close()
        if refusal.code != 503:
            raise
        return {}
    except OSError:
        return {}
