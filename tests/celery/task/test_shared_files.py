"""What a worker's processes tell each other through mapped files."""

import errno
import os
import struct
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from jobguard.celery.task import shared_files
from jobguard.celery.task.shared_files import (
    ENVIRONMENT,
    Activity,
    LeaseFile,
    ReportFile,
    WorkerDirectory,
    WorkerLease,
)
from jobguard.system.clock import boottime
from jobguard.system.mapped_file import MappedRecord


@pytest.mark.covers("C8")
def test_an_empty_record_is_no_lease(directory: WorkerDirectory) -> None:
    assert directory.lease_file().read() == WorkerLease()
    assert not directory.lease_file().read().may_start()


def test_another_process_reads_what_was_written(directory: WorkerDirectory) -> None:
    """It finds the directory by the environment, as a spawned process does."""
    directory.lease_file().write(WorkerLease(7, 12.5, 3.0))
    program = (
        "from jobguard.celery.task.shared_files import WorkerDirectory as W; d = W.announced();"
        "print(d.lease_file().read(), d.main_pid); d.new_report_file().write(1, 'nonce', 7)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == f"{WorkerLease(7, 12.5, 3.0)} {os.getpid()}"
    (report,) = directory.reports().values()
    assert (report.activity, report.nonce, report.lease) == (Activity.STOPPABLE, "nonce", 7)


def test_a_body_is_stopped_then_killed_then_the_lease_expires() -> None:
    lease = WorkerLease(1, boottime() + 10, 10.0)
    assert boottime() < lease.stop_at < lease.kill_at < lease.expires_at
    assert lease.may_start()
    assert not WorkerLease(1, boottime() + 1, 10.0).may_start()  # it would be stopped at once


def test_no_reader_sees_half_a_record(tmp_path: Path) -> None:
    path = tmp_path / "lease"
    writer, reader = LeaseFile(path, create=True), LeaseFile(path)
    writing = threading.Event()

    def write() -> None:
        for number in range(1, 20_000):
            writer.write(WorkerLease(number, float(number), float(number)))
        writing.set()

    thread = threading.Thread(target=write)
    thread.start()
    while not writing.is_set():
        seen = reader.read()
        assert seen.id == seen.expires_at == seen.ttl
    thread.join()


def test_a_record_has_its_room_on_the_disk_from_the_start(tmp_path: Path) -> None:
    """The kernel killed a process, with its body, when it wrote its first record to a full /tmp."""
    MappedRecord(tmp_path / "record", struct.Struct("<q"), create=True)
    assert (tmp_path / "record").stat().st_blocks > 0


def test_a_process_with_a_new_incarnation_reports_nothing_of_the_old(tmp_path: Path) -> None:
    file = ReportFile(tmp_path / "report", create=True)
    first = file.incarnation
    file.write(Activity.STOPPABLE, "nonce", 7)
    file.take_new_incarnation()
    report = file.read()
    assert report is not None
    assert (report.incarnation != first, report.activity, report.nonce) == (True, Activity.NOTHING, "")


def test_a_process_whose_report_cannot_be_read_is_not_taken_for_gone(
    directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the main process is out of file descriptors, say, it must not give away what the others run."""
    directory.new_report_file()

    def too_many(_: Path) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(shared_files, "ReportFile", too_many)
    with pytest.raises(OSError, match="Too many open files"):
        directory.reports()


def test_a_transaction_left_to_the_main_process_is_whole_or_not_there(directory: WorkerDirectory) -> None:
    directory.leave_unsent("nonce", b"a transaction")
    assert directory.unsent() == {"nonce": b"a transaction"}
    directory.withdraw_unsent("nonce")
    directory.withdraw_unsent("nonce")  # the main process may have removed it
    assert directory.unsent() == {}


def test_directories_of_killed_workers_are_removed(
    tmp_path: Path, directory: WorkerDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_files, "_ABANDONED_AFTER_S", 0.0)
    program = "from jobguard.celery.task import shared_files as w; print(w.WorkerDirectory.make().path)"
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    killed = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    abandoned = Path(killed.stdout.strip())
    assert abandoned.exists()
    third = WorkerDirectory.make()
    assert not abandoned.exists()
    assert directory.path.exists()  # its worker lives: it holds the lock
    third.remove()
    assert ENVIRONMENT not in os.environ
