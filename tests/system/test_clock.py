"""The host's time zone is named after the file that /etc/localtime leads to."""

from pathlib import Path

import pytest

from jobguard.system import clock


@pytest.mark.parametrize("folder", ["zoneinfo", "zoneinfo.default"], ids=["usual", "some Macs"])
def test_the_hosts_zone_is_read_from_the_link(
    folder: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    zone = tmp_path / folder / "Europe" / "Berlin"
    zone.parent.mkdir(parents=True)
    zone.touch()
    (tmp_path / "localtime").symlink_to(zone)
    monkeypatch.setattr(clock, "_LINK", tmp_path / "localtime")
    monkeypatch.setattr(clock, "_NAME", tmp_path / "absent")
    assert clock.host_zone() == "Europe/Berlin"
