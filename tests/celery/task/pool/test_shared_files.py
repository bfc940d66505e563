"""What a worker's processes tell each other through their files."""

import os
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from jobguard.celery.task.pool.shared_files import (
    ENVIRONMENT,
    Activity,
    WorkerDirectory,
    WorkerLease,
)
from jobguard.system.clock import boottime
from jobguard.system.mapped_file import MappedRecord


@pytest.mark.covers("C8")
def test_an_empty_record_is_no_lease(directory: WorkerDirectory) -> None:
    assert directory.lease_file().read() == WorkerLease()
    assert not directory.lease_file().read().may_start()


@pytest.mark.slow
@pytest.mark.parametrize("system", ["Linux", "Linux without memfd_create", "macOS"])
def test_a_spawned_process_reads_what_was_written(
    system: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """It finds the directory by the environment. Only without /proc does that need a file in a folder."""
    with monkeypatch.context() as patched:
        patched.setattr(tempfile, "tempdir", str(tmp_path))
        if system != "Linux":
            patched.delattr(os, "memfd_create", raising=False)
            patched.setattr(os, "access", lambda *_: False)
        if system == "macOS":
            patched.setattr(os.path, "isdir", lambda _: False)
        directory = WorkerDirectory.make()
    try:
        assert len(list(tmp_path.iterdir())) == (system == "macOS")
        directory.lease_file().write(WorkerLease(7, 12.5, 3.0))
        program = (
            "from jobguard.celery.task.pool.shared_files import WorkerDirectory as W; d = W.announced();"
            "print(d.lease_file().read(), d.main_pid); d.new_report_file(1).write(1, 'nonce', 7)"
        )
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    finally:
        directory.remove()
    assert done.stdout.strip() == f"{WorkerLease(7, 12.5, 3.0)} {os.getpid()}"
    (report,) = directory.reports().values()
    assert (report.activity, report.nonce, report.lease) == (Activity.STOPPABLE, "nonce", 7)
    assert (list(tmp_path.iterdir()), os.environ.get(ENVIRONMENT)) == ([], None)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has memfd_create or /dev/shm")
def test_a_worker_needs_no_temporary_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", "/nonexistent")
    directory = WorkerDirectory.make()
    directory.leave_unsent("nonce", b"a transaction")
    directory.remove()
    assert directory.unsent() == {"nonce": b"a transaction"}


def test_a_body_is_stopped_then_killed_then_the_lease_expires() -> None:
    lease = WorkerLease(1, boottime() + 10, 10.0)
    assert boottime() < lease.stop_at < lease.kill_at < lease.expires_at
    assert lease.may_start()
    assert not WorkerLease(1, boottime() + 1, 10.0).may_start()  # it would be stopped at once


def test_a_record_has_its_room_on_the_disk_from_the_start(tmp_path: Path) -> None:
    """The kernel killed a process, with its body, when it wrote its first record to a full /tmp."""
    MappedRecord(tmp_path / "record", struct.Struct("<q"), create=True)
    assert (tmp_path / "record").stat().st_blocks > 0


def test_a_mapped_record_is_whole_wherever_its_writer_stops(tmp_path: Path) -> None:
    record = MappedRecord(tmp_path / "record", struct.Struct("<q"), create=True)
    record.pack(7)
    before = record._memory[:]
    record.pack(-8)
    after = record._memory[:]
    for length in range(len(before) + 1):
        record._memory[:] = after[:length] + before[length:]
        assert record.unpack() in ((7,), (-8,))


def test_a_process_with_a_new_incarnation_reports_nothing_of_the_old(directory: WorkerDirectory) -> None:
    file = directory.new_report_file(1)
    first = file.incarnation
    file.write(Activity.STOPPABLE, "nonce", 7)
    file.take_new_incarnation()
    report = file.read()
    assert report is not None
    assert (report.incarnation != first, report.activity, report.nonce) == (True, Activity.NOTHING, "")


def test_a_transaction_left_to_the_main_process_is_whole_or_not_there(directory: WorkerDirectory) -> None:
    directory.leave_unsent("nonce", b"a transaction")
    assert directory.unsent() == {"nonce": b"a transaction"}
    directory.withdraw_unsent("nonce")
    directory.withdraw_unsent("nonce")  # the main process may have removed it
    assert directory.unsent() == {}
