"""The files in examples/deploy are understood by the programs that read them, and name real options."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from jobguard.settings import Settings
from jobguard_store.__main__ import store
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
def test_each_variable_is_known(variables: Mapping[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    Settings.from_environment()  # raises ConfigurationError for a misspelt one
    options = {f"JOBGUARD_STORE_{name.upper()}" for name in (each.name for each in store.params) if name}
    assert {name for name in variables if name.startswith("JOBGUARD_STORE_")} <= options
