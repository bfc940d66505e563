"""The files in examples/deploy are understood by the programs that read them, and name real options."""

import re
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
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
from jobguard_store.config import QUOTA_BACKEND_BYTES
from tests.harness import helm, systemd
from tests.harness.missing import MissingHistory

pytestmark = pytest.mark.slow

DEPLOY = Path(__file__).resolve().parents[2] / "examples" / "deploy"
EVERYTHING: dict[str, Any] = {
    "nodes": 5,
    "listen": "[::]",
    "imagePullSecrets": [{"name": "registry"}],
    "backupVolume": {"persistentVolumeClaim": {"claimName": "backups"}},
    "store": {
        "storageClassName": "fast",
        "spreadOver": "topology.kubernetes.io/zone",
        "env": [{"name": "JOBGUARD_STORE_BACKUP_INTERVAL", "value": "1h"}],
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "databases", "operator": "Exists"}],
    },
    "web": {"env": [{"name": "JOBGUARD_WEB_PROXIES", "value": "1"}]},
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}, "tokenSecret": "viewer"},
}
LEAST: dict[str, Any] = {"nodes": 1, "store": {"spreadOver": ""}, "web": {"enabled": False}}


def kubernetes(**values: object) -> dict[str, Any]:
    """Return the chart's resources, and those of the beats and workers."""
    return helm.render(**values) | helm.by_name((DEPLOY / "kubernetes" / "app.yaml").read_text())


def pods(resources: dict[str, Any]) -> Iterator[Any]:
    return (each["spec"]["template"] for each in resources.values() if "template" in each.get("spec", ()))


@pytest.mark.parametrize(
    "values", [{}, EVERYTHING, LEAST, {"maintenance": True}], ids=["defaults", "all", "least", "maintenance"]
)
def test_helm_accepts_the_chart_and_kubernetes_knows_each_field(values: dict[str, Any]) -> None:
    helm.run("lint", "--strict", helm.CHART, *helm.options(**values))
    for resource in kubernetes(**values).values():
        if resource["kind"] != "ServiceMonitor":  # the Prometheus Operator has its schema
            kubernetes_validate.validate(resource, kubernetes_validate.latest_version(), strict=True)


@pytest.mark.parametrize(
    ("values", "said"),
    [({"image": ""}, "Set image to your build"), ({"replicas": 1}, "replicas"), ({"nodes": 0}, "nodes")],
)
def test_the_chart_refuses_wrong_values(values: dict[str, Any], said: str) -> None:
    with pytest.raises(RuntimeError, match=said):
        helm.render(**values)


def test_a_parent_chart_switches_the_chart_on_and_off(tmp_path: Path) -> None:
    shutil.copytree(helm.CHART, tmp_path / "charts" / "jobguard")
    dependency = {"name": "jobguard", "version": "*", "condition": "jobguard.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    template = ("template", "any-name", tmp_path, f"--set=jobguard.image={helm.IMAGE}")
    assert helm.by_name(helm.run(*template, "--set=jobguard.enabled=true")) == helm.render()
    assert helm.run(*template, "--set=jobguard.enabled=false").strip() == ""


def test_the_chart_has_the_version_of_the_package() -> None:
    chart = yaml.safe_load((helm.CHART / "Chart.yaml").read_text())
    project = tomllib.loads((DEPLOY.parents[1] / "pyproject.toml").read_text())["project"]
    assert chart["version"] == chart["appVersion"] == project["version"]


def lasting(resource: Any) -> object:
    """Return what Kubernetes refuses to change in a resource, and where its pods find their data."""
    spec = resource.get("spec", {})
    fields = ("selector", "clusterIP", "serviceName", "podManagementPolicy", "volumeClaimTemplates")
    found = [spec.get(name) for name in (*fields, "replicas", "publishNotReadyAddresses")]
    if "template" in spec:
        pod = spec["template"]["spec"]
        (container,) = pod["containers"]
        found += [spec["template"]["metadata"], pod["volumes"], pod["securityContext"]["fsGroup"]]
        found += [container["name"], container["command"], container["volumeMounts"]]
    return found


def test_a_cluster_from_the_manifests_of_0_2_keeps_its_names_selectors_and_volumes() -> None:
    released = {}
    for file in ("store.yaml", "app.yaml"):
        show = ["git", "show", f"44424ebc:examples/deploy/kubernetes/{file}"]
        try:
            released |= helm.by_name(subprocess.check_output(show, cwd=DEPLOY, text=True))
        except OSError, subprocess.CalledProcessError:
            raise MissingHistory("The release 44424ebc is not in this copy's git history") from None
    today = kubernetes()
    assert today.keys() == released.keys()
    for name, resource in released.items():
        assert lasting(today[name]) == lasting(resource), name
        assert all(port in today[name]["spec"]["ports"] for port in resource.get("spec", {}).get("ports", ()))


def test_each_service_monitor_leads_to_a_port_of_a_pod() -> None:
    resources = helm.render(**EVERYTHING)
    services = [each for each in resources.values() if each["kind"] == "Service"]
    for name in ("jobguard-store", "jobguard-web"):
        monitor = resources[f"ServiceMonitor {name}"]
        assert monitor["metadata"]["labels"]["release"] == "prometheus"
        wanted, (endpoint,) = monitor["spec"]["selector"]["matchLabels"], monitor["spec"]["endpoints"]
        (service,) = (
            each["spec"] for each in services if wanted.items() <= each["metadata"]["labels"].items()
        )
        (port,) = (each["port"] for each in service["ports"] if each["name"] == endpoint["port"])
        (pod,) = (
            each["spec"] for each in pods(resources) if each["metadata"]["labels"] == service["selector"]
        )
        assert {"name": endpoint["port"], "containerPort": port} in pod["containers"][0]["ports"]


def test_systemd_accepts_the_units() -> None:
    systemd.verify((DEPLOY / "systemd").glob("*.service"))


def test_no_unit_gives_up_restarting() -> None:
    """By default, systemd gives up after five starts in ten seconds, even once the cause is fixed."""
    for unit in (DEPLOY / "systemd").glob("*.service"):
        about, _, service = unit.read_text().partition("[Service]")
        assert "\nStartLimitIntervalSec=0\n" in about, unit.name
        assert "\nRestart=always\nRestartSec=" in service, unit.name


def environments() -> Iterator[Any]:
    """Yield the variables of each container that has some."""
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    yield from (
        pytest.param(each["environment"], id=name) for name, each in services.items() if "environment" in each
    )
    app = helm.by_name((DEPLOY / "kubernetes" / "app.yaml").read_text())
    yield pytest.param(app["ConfigMap jobguard"]["data"], id="ConfigMap")


@pytest.mark.parametrize("variables", list(environments()))
def test_each_variable_is_known(
    variables: dict[str, str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "settings.toml").touch()
    for name, value in variables.items():
        monkeypatch.setenv(name, str(tmp_path) if name == "JOBGUARD_CONFIG_DIR" else value)
    Settings.from_environment()  # raises ConfigurationError for a misspelt one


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
    for pod in (each["spec"] for each in pods(kubernetes())):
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
    nodes = helm.render()["StatefulSet jobguard"]
    limit = nodes["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
    assert int(limit.removesuffix("Gi")) * 2**30 >= 2 * QUOTA_BACKEND_BYTES


@pytest.mark.parametrize("path", ["docs/production.md", "docs/containers.md", "examples/deploy/compose.yaml"])
def test_compose_stops_the_store_after_the_workers_and_beats(path: str) -> None:
    text = (DEPLOY.parents[1] / path).read_text()
    (file,) = re.findall(r"```yaml\n(.*?)```", text, re.DOTALL) or [text]
    services = yaml.safe_load(file)["services"]
    stores = {name for name in services if re.fullmatch(r"store\d?|db", name)}
    assert stores
    for name in ("worker", "beat"):
        assert stores <= set(services[name]["depends_on"]) <= services.keys()


def test_compose_gives_workers_time_to_record_their_runs() -> None:
    worker = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["worker"]
    assert (seconds_in(worker["stop_grace_period"]) or 0) >= 2 * Settings().session_ttl
