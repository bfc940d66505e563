"""Plain commands manage the users of a cluster that was made by hand, ours or an etcd."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from jobguard import Client
from jobguard.cli import main
from jobguard.errors import NotPermitted
from tests.harness.stores import Kind, running

pytestmark = pytest.mark.slow


def test_from_an_open_store_to_one_with_users_and_back(kind: Kind, tmp_path: Path) -> None:
    root, shop, new = (tmp_path / name for name in ("root.password", "shop.password", "new.password"))
    with running(kind, tmp_path / "store") as store:

        def cluster(*words: object) -> Result:
            env = {"JOBGUARD_ENDPOINTS": ",".join(store.endpoints), "JOBGUARD_TIMEOUT": "30"}
            if root.exists():
                env |= {"JOBGUARD_USERNAME": "root", "JOBGUARD_PASSWORD_FILE": str(root)}
            return CliRunner(env=env).invoke(main, ["cluster", *map(str, words)], catch_exceptions=False)

        def put(key: str, file: Path | None) -> None:
            with Client(store.endpoints, timeout=30, username=file and "shop", password_file=file) as client:
                client.put(key, "1")

        assert "`jobguard cluster user add root` adds it" in cluster("auth", "enable").stderr
        assert cluster("user", "add", "root", "--new-password-file", root).exit_code == 0
        assert root.stat().st_mode & 0o777 == 0o600
        shop.write_text("\n")
        assert "holds no password" in cluster("user", "add", "shop", "--new-password-file", shop).stderr
        shop.write_text("chosen\n")
        assert cluster("user", "add", "shop", "--only", "shop", "--new-password-file", shop).exit_code == 0
        assert "the user shop exists" in cluster("user", "add", "shop", "--new-password-file", new).stderr
        assert cluster("auth", "enable").exit_code == 0
        listed = [line.split() for line in cluster("user", "list").stdout.splitlines()[1:]]
        assert listed == [["root", "everything"], ["shop", "/jobguard/shop/*"]]

        put("/jobguard/shop/a", shop)
        assert cluster("user", "password", "shop", "--new-password-file", new).exit_code == 0
        put("/jobguard/shop/a", new)
        for key, file in (("/jobguard/shop2/a", new), ("/jobguard/shop/a", shop), ("/jobguard/shop/a", None)):
            with pytest.raises(NotPermitted):
                put(key, file)

        # A wrong password is refused. A user of another namespace, or no user, may still see the members.
        refused = cluster("status", "--username", "shop", "--password-file", shop)
        assert (refused.exit_code, refused.stdout, "authentication failed" in refused.stderr) == (5, "", True)
        assert cluster("status", "--username", "shop", "--password-file", new).exit_code == 0
        anonymous = CliRunner().invoke(main, ["cluster", "status", "--endpoints", store.endpoints[0]])
        assert anonymous.exit_code == 0

        assert "root cannot be removed" in cluster("user", "remove", "root").stderr
        assert cluster("user", "remove", "shop").exit_code == 0
        assert cluster("user", "add", "shop", "--new-password-file", shop).exit_code == 0
        put("/jobguard/shop2/a", shop)
        assert cluster("auth", "disable").exit_code == 0
        put("/anything", None)
