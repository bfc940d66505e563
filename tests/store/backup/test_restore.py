"""Start a new cluster from one member's file or from a backup, completely or not at all."""

from hashlib import sha256
from pathlib import Path

import pytest

from jobguard_store.backup.restore import NewCluster, examine, recover, restore
from jobguard_store.config import NodeConfig
from jobguard_store.errors import StartupError
from jobguard_store.machine.commands import AlarmKind, GrantLease, Put, RaiseAlarm
from jobguard_store.raft.configuration import Configuration
from jobguard_store.raft.configuration import Member as Voter
from jobguard_store.raft.messages import Entry, EntryId, EntryKind, Snapshot
from jobguard_store.storage.database import Database, Identity, InitialMember
from jobguard_store.storage.write_batch import Batch
from tests.store.storage.member import TERM, Member, normal

pytestmark = pytest.mark.covers("S2")

FOUNDERS = (InitialMember(2, "m2", ("http://h:2",)), InitialMember(3, "m3", ("http://h:3",)))
LATER = Configuration((Voter(2, True, b'{"name":"m2"}'), Voter(3, True), Voter(4, True)), (9,), 2)
NEWER = r"needs a newer jobguard: its log is at level 2, and this one reads level 1\.$"


@pytest.fixture
def left(tmp_path: Path) -> Member:
    """Return a member that has applied entries up to 3. Later ones may or may not be committed."""
    member = Member(tmp_path / "node.sqlite")
    member.database.write_identity(Identity(7, 2, "m2", FOUNDERS))
    member.do(GrantLease(5, 60), Put(b"a", b"1", 5), RaiseAlarm(3, AlarmKind.NOSPACE))
    member.flush()
    batch = Batch()
    batch.append(
        [
            Entry(4, TERM, EntryKind.CONFIG, LATER.encode()),
            normal(5, Put(b"refused", b"there is no space")),
            Entry(6, TERM, EntryKind.NOOP, b""),
        ]
    )
    member.database.write(batch)
    member.database.close()
    return member


def test_looking_at_a_member_changes_nothing(left: Member) -> None:
    survivor = examine(left.path.parent)
    assert (survivor.name, survivor.member_id, survivor.cluster_id) == ("m2", 2, 7)
    assert (survivor.last, survivor.applied, survivor.term) == (EntryId(TERM, 6), 3, TERM)
    assert (survivor.revision, survivor.keys, survivor.leases) == (2, 1, 1)
    assert survivor.others == ("3", "4")
    left._start()
    assert (left.loaded.identity, left.loaded.applied_index) == (Identity(7, 2, "m2", FOUNDERS), 3)
    assert [entry.index for entry in left.loaded.entries] == [1, 2, 3, 4, 5, 6]
    left.database.close()


def test_the_member_is_alone_at_a_later_revision_with_its_whole_log_applied(left: Member) -> None:
    begun = recover(left.path.parent, skipped=1000)
    left._start()
    loaded = left.loaded
    assert loaded.identity is not None
    assert (loaded.identity.member_id, loaded.identity.initial_members) == (2, ())
    assert loaded.identity.cluster_id == begun.cluster_id != 7
    assert (loaded.base, loaded.applied_index, loaded.entries) == (EntryId(TERM, 6), 6, [])
    assert loaded.configuration == Configuration((LATER.members[0],), (3, 4, 9), 2)
    assert (left.machine.revision, left.machine.compact_revision) == (1002, 1002)
    assert left.machine.alarms == {}
    assert left.machine.leases.keys(5) == [b"a"]
    left.put("goes on")
    left.flush()
    left.sweep()
    left.restart()
    assert left.machine.revision == 1003
    left.database.close()


def test_a_log_that_this_build_cannot_read_is_left_alone(
    left: Member, backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("jobguard_store.backup.restore.LEVEL", 1)
    with pytest.raises(StartupError, match=NEWER):
        recover(left.path.parent)
    with pytest.raises(StartupError, match=NEWER):
        restored(backup, tmp_path / "target")


def test_a_recovery_that_was_cut_off_cannot_rejoin_the_old_cluster(
    left: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has applied entries that may never have been committed, so the old cluster must not take it back."""
    monkeypatch.setattr(Database, "start_new_cluster", interrupted)
    with pytest.raises(KeyboardInterrupt):
        recover(left.path.parent)
    monkeypatch.undo()
    left._start()
    assert left.loaded.applied_index == 6
    assert left.loaded.expelled is not None
    assert "run jobguard store recover --force-new-cluster again" in left.loaded.expelled
    left.database.close()
    recover(left.path.parent)
    left._start()
    assert left.loaded.expelled is None
    assert left.loaded.configuration == Configuration((LATER.members[0],), (3, 4, 9), 2)
    left.database.close()


def test_a_removed_member_keeps_its_address(left: Member) -> None:
    left._start()
    batch = Batch()
    batch.append([Entry(7, TERM, EntryKind.CONFIG, Configuration((Voter(3, True),), (2, 9)).encode())])
    left.database.write(batch)
    left.database.close()
    recover(left.path.parent)
    left._start()
    assert left.loaded.configuration is not None
    (us,) = left.loaded.configuration.members
    assert (us.id, us.data) == (2, LATER.members[0].data)
    assert left.loaded.configuration.removed == (3, 9)
    left.database.close()


def interrupted(*_: object) -> None:
    raise KeyboardInterrupt


@pytest.mark.parametrize("what", ["nothing", "leftovers", "a file"])
def test_a_missing_member_is_not_created(tmp_path: Path, what: str) -> None:
    directory = tmp_path / "data"
    if what == "a file":
        directory.touch()
    if what == "leftovers":
        directory.mkdir()
        (directory / "node.arriving.sqlite").touch()
    before = sorted(tmp_path.rglob("*"))
    for do in (examine, recover):
        with pytest.raises(StartupError, match="holds no member"):
            do(directory)
    assert sorted(tmp_path.rglob("*")) == before


def test_a_member_that_never_was_in_a_cluster_is_rejected(tmp_path: Path) -> None:
    Member(tmp_path / "node.sqlite").database.close()
    for do in (examine, recover):
        with pytest.raises(StartupError, match="holds a member that never was in a cluster"):
            do(tmp_path)


# --- from a backup ------------------------------------------------------------------------------------


@pytest.fixture
def backup(left: Member, tmp_path: Path) -> Path:
    left._start()
    path = tmp_path / "backup"
    cut = left.database.cut(path)
    cut.copy(Snapshot(EntryId(TERM, cut.applied_index), Configuration((Voter(2, True),), level=2)))
    cut.close()
    left.database.close()
    content = path.read_bytes()
    path.write_bytes(content + sha256(content).digest())
    return path


def restored(backup: Path, data_dir: Path, name: str = "a", skipped: int = 1000) -> NewCluster:
    cluster = "a=http://h:1,b=http://h:2"
    return restore(
        backup, NodeConfig.from_flags(name=name, data_dir=data_dir, initial_cluster=cluster), skipped
    )


def test_a_failed_restore_can_be_repeated(backup: Path, tmp_path: Path) -> None:
    rotten = tmp_path / "rotten"
    rotten.write_bytes(backup.read_bytes()[:-1])
    target = tmp_path / "target"
    with pytest.raises(StartupError, match="use another copy"):
        restored(rotten, target)
    (target / "node.arriving.sqlite").write_bytes(b"what a killed one leaves")
    begun = restored(backup, target)
    assert (begun.revision, begun.keys, begun.leases) == (1002, 1, 1)
    again = Database.open(target / "node.sqlite")
    configuration = again.load().configuration
    assert configuration is not None
    assert (len(configuration.voters), configuration.level) == (2, 2)
    again.close()
    with pytest.raises(StartupError, match="is not empty"):
        restored(backup, target)


def test_a_restore_replaces_the_old_data_and_leaves_the_backups(backup: Path, tmp_path: Path) -> None:
    target = tmp_path / "target"
    (target / "backups").mkdir(parents=True)
    kept = backup.rename(target / "backups" / "nightly.jobguard")
    config = NodeConfig.from_flags(name="a", data_dir=target)
    restore(kept, config)  # the backups alone are no data
    running = Database.open(target / "node.sqlite")
    with pytest.raises(StartupError, match="stop the node"):
        restore(kept, config, set_aside=True)
    running.close()

    (target / "node.1.sqlite").write_bytes(b"damaged")
    old = {each.name: each.read_bytes() for each in target.glob("*.sqlite")}
    backup.write_bytes(kept.read_bytes()[:-1])
    with pytest.raises(StartupError, match="use another copy"):
        restore(backup, config, set_aside=True)
    assert {each.name: each.read_bytes() for each in target.glob("*.sqlite")} == old

    begun = restore(kept, config, 5000, set_aside=True)
    (aside,) = target.glob("replaced-*")
    assert {each.name: each.read_bytes() for each in aside.glob("*.sqlite")} == old
    assert (examine(target).revision, begun.set_aside, kept.exists()) == (5002, aside, True)


def test_only_members_with_the_same_beginning_form_a_cluster(backup: Path, tmp_path: Path) -> None:
    """Members that begin at other revisions, or from another backup, would hold different data."""
    begun = restored(backup, tmp_path / "a")
    assert restored(backup, tmp_path / "b", name="b").cluster_id == begun.cluster_id
    assert restored(backup, tmp_path / "further", skipped=2000).cluster_id != begun.cluster_id


@pytest.mark.parametrize("place", [Path("file"), Path("file/below")])
def test_nothing_is_restored_if_the_folder_cannot_be_made(backup: Path, tmp_path: Path, place: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StartupError, match=r"backup cannot be restored: .*Not a directory"):
        restored(backup, tmp_path / place)
