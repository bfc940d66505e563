"""Run Kubernetes' API server from conda-forge on loopback. There is no kubelet, so no pod ever starts."""

import json
import secrets
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import urllib3

from tests.harness import conda_forge
from tests.harness.certificates import Authority
from tests.harness.ports import free_ports
from tests.harness.stores import eventually

VERSION = "1.34"


@dataclass(frozen=True)
class ApiServer:
    http: urllib3.HTTPSConnectionPool
    kubeconfig: Path

    def kubectl(self, *words: str, manifests: str = "") -> subprocess.CompletedProcess[str]:
        """Run kubectl, which fails if the server warns."""
        program = conda_forge.program(f"kubernetes-client={VERSION}", "kubectl")
        return subprocess.run(
            [program, "--kubeconfig", self.kubeconfig, "--warnings-as-errors", *words],
            env={"HOME": str(self.kubeconfig.parent)},
            input=manifests,
            capture_output=True,
            text=True,
            timeout=200,
        )


@contextmanager
def api_server(folder: Path, endpoints: Sequence[str]) -> Iterator[ApiServer]:
    """Run a server that takes the store at `endpoints` for its etcd."""
    (port,) = free_ports(1)
    authority = Authority(folder)
    pair = authority.issue("api")
    token = secrets.token_hex()
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    command = [
        conda_forge.program(f"kubernetes-server={VERSION}", "kube-apiserver"),
        f"--etcd-servers={','.join(endpoints)}",
        *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={port}"),
        *(f"--tls-cert-file={pair.cert}", f"--tls-private-key-file={pair.key}"),
        *("--token-auth-file=tokens.csv", "--service-account-issuer=https://localhost"),
        *(f"--service-account-key-file={pair.cert}", f"--service-account-signing-key-file={pair.key}"),
        # The reconciler refuses loopback, and no controller creates the pods' service account.
        *("--endpoint-reconciler-type=none", "--disable-admission-plugins=ServiceAccount"),
    ]
    log = folder / "kube-apiserver.log"
    login = {"Authorization": f"Bearer {token}"}
    with (
        urllib3.HTTPSConnectionPool(
            "127.0.0.1", port, ca_certs=str(authority.cacert), headers=login, retries=False, timeout=120
        ) as http,
        log.open("wb") as output,
        subprocess.Popen(command, cwd=folder, env={}, stdout=output, stderr=output) as process,
    ):

        def is_ready() -> bool:
            assert process.poll() is None, log.read_text()
            try:
                return all(
                    http.request("GET", path).status == 200
                    for path in ("/readyz", "/api/v1/namespaces/default")
                )
            except urllib3.exceptions.HTTPError:
                return False

        try:
            eventually(is_ready, 240, "the API server's start")
            yield ApiServer(http, _kubeconfig(folder, port, authority.cacert, token))
        finally:
            process.kill()


def _kubeconfig(folder: Path, port: int, cacert: Path, token: str) -> Path:
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(cacert)}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    path = folder / "kubeconfig"
    path.write_text(json.dumps(config))
    return path
