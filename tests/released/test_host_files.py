"""A host's files keep their folders, names and modes, so that a process finds those of an earlier release.

The digests are those that 1.4.0 computes.
"""

import json
import os
import re
import stat
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from jobguard import Client
from jobguard.alarms.outage_note import OutageNote
from jobguard.celery.beat.latest_plan import PlanMemory
from jobguard.celery.task.pool.claim_journal import ClaimJournal
from jobguard.celery.worker.left_outcomes import LeftOutcomes
from jobguard.runs.records.schedule import Cursor
from jobguard.system import beat_pulse

URLS = ("http://b.invalid:2379", "http://a.invalid:2379")
CLIENT = cast(Client, SimpleNamespace(urls=URLS, namespace="shop", known_cluster_id=7))
OUTCOME = r"jobguard-outcome-\d{10}-45618dab57b591e8-42af43e3616eba4a"
NOTE = "jobguard-outage-354a217c10df19b1"

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /dev/shm")


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The temporary folder of a host with the name web1."""
    folder = tmp_path / "temporary"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.setattr("socket.gethostname", lambda: "web1")
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    return folder


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def leave_outcome() -> tuple[Path, int]:
    """Return the path and the mode of an outcome's file, which is deleted again."""
    outcomes = LeftOutcomes(CLIENT)
    outcomes.keep([b"finish"])
    try:
        path = outcomes._own[b"finish"]
        assert path is not None
        return path, mode(path)
    finally:
        outcomes.keep([])


def leave_note() -> None:
    note = OutageNote(CLIENT, "alarms")
    note.leave()
    note.release()


@on_linux
def test_a_claim_journal_is_a_private_folder_in_memory() -> None:
    journal = ClaimJournal.make(URLS[0], "shop")
    try:
        assert re.fullmatch(r"/dev/shm/jobguard-claims-d06bcab67db487ef-\w+", str(journal.folder))
        assert (mode(journal.folder), mode(journal.folder / "coverage")) == (0o700, 0o600)
    finally:
        journal.remove()


@on_linux
def test_an_outcome_is_a_private_file_in_memory() -> None:
    path, its_mode = leave_outcome()
    assert re.fullmatch(OUTCOME, path.name)
    assert (path.parent, its_mode) == (Path("/dev/shm"), 0o600)


def test_without_a_folder_in_memory_an_outcome_is_a_temporary_file(
    temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(os, "access", lambda path, how: False)
        path, its_mode = leave_outcome()
    assert re.fullmatch(OUTCOME, path.name)
    assert (path.parent, its_mode) == (temporary, 0o600)


def test_an_outage_note_is_a_private_temporary_file(temporary: Path) -> None:
    leave_note()
    assert mode(temporary / NOTE) == 0o600


def test_under_systemd_an_outage_note_is_in_the_first_state_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """1.4.0 used the temporary folder here too."""
    monkeypatch.setenv("STATE_DIRECTORY", f"{tmp_path}:{tmp_path / 'second'}")
    leave_note()
    assert mode(tmp_path / NOTE) == 0o600


def test_the_latest_plan_is_beside_celerys_file_and_has_the_same_mode(tmp_path: Path) -> None:
    celerys = tmp_path / "celerybeat-schedule"
    celerys.touch()
    memory = PlanMemory(CLIENT, str(celerys))
    memory.note("digest", Cursor(nominal=datetime(2027, 1, 1, tzinfo=UTC), nonce=""), 1, "")
    memory.save()
    plan = tmp_path / ".celerybeat-schedule.planned"
    assert json.loads(plan.read_bytes())["store"] == "6e8ba2c3ee2ea3cc6d1e835a1c599638"
    assert mode(plan) == mode(celerys)


def test_a_pulse_is_a_temporary_file_that_every_user_can_read(temporary: Path) -> None:
    beat_pulse.Pulse("shop", URLS).tick("leader")
    (path,) = temporary.iterdir()
    assert re.fullmatch(rf"jobguard-beat-{os.getpid()}-\w+", path.name)
    assert mode(path) == 0o644
    assert [beat.urls_checksum for beat in beat_pulse.beats("shop")] == [311709014]
