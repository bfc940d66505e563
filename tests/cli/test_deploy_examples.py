"""The files in examples/deploy are understood by the programs that read them, and name real options."""

import re
import tomllib
from collections.abc import Iterator, Mapping
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml
from click.testing import CliRunner

from jobguard.cli import main
from jobguard.jobs.host_times import seconds_in
from jobguard.settings import Settings
from jobguard_store.__main__ import store
from jobguard_store.config import QUOTA_BACKEND_BYTES
from tests.harness import systemd

DEPLOY = Path(__file__).resolve().parents[2] / "examples" / "deploy"


def kubernetes() -> Iterator[Any]:
    for file in sorted((DEPLOY / "kubernetes").glob("*.yaml")):
        yield from yaml.safe_load_all(file.read_text())


@pytest.mark.parametrize(
    "resource", list(kubernetes()), ids=lambda each: f"{each['kind']} {each['metadata']['name']}"
)
def test_kubernetes_knows_each_field(resource: Any) -> None:
    kubernetes_validate.validate(resource, kubernetes_validate.latest_version(), strict=True)


def test_systemd_accepts_the_units() -> None:
    systemd.verify((DEPLOY / "systemd").glob("*.service"))


def environments() -> Iterator[Any]:
    """Yield the variables of each container that has some."""
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    yield from (
        pytest.param(each["environment"], id=name) for name, each in services.items() if "environment" in each
    )
    for resource in kubernetes():
        if resource["kind"] == "ConfigMap":
            yield pytest.param(resource["data"], id="ConfigMap")
        if resource["kind"] == "StatefulSet":
            (container,) = resource["spec"]["template"]["spec"]["containers"]
            yield pytest.param(
                {each["name"]: each.get("value", "s1") for each in container["env"]}, id="StatefulSet"
            )


@pytest.mark.parametrize("variables", list(environments()))
def test_each_variable_is_known(
    variables: Mapping[str, str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "settings.toml").touch()
    for name, value in variables.items():
        monkeypatch.setenv(name, str(tmp_path) if name == "JOBGUARD_CONFIG_DIR" else value)
    Settings.from_environment()  # raises ConfigurationError for a misspelt one
    options = {f"JOBGUARD_STORE_{name.upper()}" for name in (each.name for each in store.params) if name}
    assert {name for name in variables if name.startswith("JOBGUARD_STORE_")} <= options


def written_by(command: str, out: Path) -> set[str]:
    """Run a `jobguard cluster init`, and return the names of its folders for servers."""
    words = command.partition(" --out ")[0].split()[1:]
    assert CliRunner().invoke(main, [*words, "--out", str(out)]).exit_code == 0
    return {each.name for each in out.iterdir()} - {"admin"}


def test_compose_builds_once_and_mounts_the_folders_that_init_writes(tmp_path: Path) -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    assert [name for name, each in services.items() if "build" in each] == ["init"]
    mounted = {
        name: volume["volume"]["subpath"]
        for name, each in services.items()
        for volume in each.get("volumes", ())
        if isinstance(volume, dict)
    }
    assert set(mounted.values()) == written_by(services["init"]["command"], tmp_path)
    assert all(folder in (name, "app") for name, folder in mounted.items())


def test_pods_can_read_the_secrets_that_the_manual_creates(tmp_path: Path) -> None:
    page = (DEPLOY.parents[1] / "docs" / "production.md").read_text()
    (command,) = re.findall(r"^\$ (jobguard cluster init jobguard-0.*)", page, re.MULTILINE)
    names = set()
    for pod in (
        each["spec"]["template"]["spec"] for each in kubernetes() if "template" in each.get("spec", ())
    ):
        assert "fsGroup" in pod["securityContext"]
        assert {each["secret"]["defaultMode"] for each in pod["volumes"]} == {0o440}
        names |= {each["secret"]["secretName"] for each in pod["volumes"]}
    assert names - {"jobguard-app"} == written_by(command, tmp_path) - {"app"}


def test_the_beats_unit_reads_the_file_in_which_the_manual_puts_alarms() -> None:
    assert (
        "\nEnvironmentFile=-/etc/jobguard/beat.env\n"
        in (DEPLOY / "systemd/jobguard-beat.service").read_text()
    )


def test_the_image_is_built_from_the_packages_files_and_no_config_folder() -> None:
    lines = (DEPLOY.parents[1] / ".dockerignore").read_text().splitlines()
    rules = [line for line in lines if not line.startswith("#")]

    def is_copied(path: str) -> bool:
        """The last rule that matches a path or one of its folders decides."""
        parts = [path, *map(str, Path(path).parents[:-1])]
        matching = [
            rule
            for rule in rules
            if any(fnmatch(part, rule.lstrip("!").replace("**/", "*")) for part in parts)
        ]
        return matching[-1].startswith("!")

    project = tomllib.loads((DEPLOY.parents[1] / "pyproject.toml").read_text())
    wheel = project["tool"]["hatch"]["build"]["targets"]["wheel"]
    needed = ["pyproject.toml", *wheel["packages"], *wheel["shared-data"], "store/jobguard_store/cluster"]
    assert [path for path in needed if not is_copied(path)] == []
    assert not any(
        is_copied(f"{out}/app/web-token") for out in ("cluster", "prod", "examples/deploy/cluster")
    )


def test_a_full_store_fits_into_a_nodes_memory() -> None:
    (nodes,) = (each for each in kubernetes() if each["kind"] == "StatefulSet")
    limit = nodes["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
    assert int(limit.removesuffix("Gi")) * 2**30 >= 2 * QUOTA_BACKEND_BYTES


def test_compose_gives_workers_time_to_record_their_runs() -> None:
    worker = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["worker"]
    assert (seconds_in(worker["stop_grace_period"]) or 0) >= 2 * Settings().session_ttl
