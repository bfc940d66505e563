"""An operator who takes a backup of the store, and restores it later, as a new cluster."""

from typing import TYPE_CHECKING

from jobguard_store.backup.restore import REVISIONS_SKIPPED
from jobguard_store.machine.apply import Machine
from tests.simulation.fleet.standard_library import EPOCH

if TYPE_CHECKING:
    from tests.simulation.fleet.world import World


def backup_of(machine: Machine) -> Machine:
    backup = Machine()
    backup.replace_with(machine)
    backup.keys, backup.leases = machine.keys.copy(), machine.leases.copy()
    return backup


class Backups:
    def __init__(self, world: World, until: float) -> None:
        self.world, self.until = world, until
        self.restored = 0

    def restore_backup(self) -> None:
        """Take a backup now. Some time later the store stops, and a new cluster begins with the backup."""
        kernel, store = self.world.kernel, self.world.store
        backup, taken, before = backup_of(store.machine), kernel.now, self.restored

        def stop() -> None:
            store.quorum = False
            self.world.deploys.note_hidden_workers()
            kernel.call_at(min(kernel.now + kernel.random.uniform(1, 15), self.until), restore)

        def restore() -> None:
            self.restored += 1
            backup.revision += REVISIONS_SKIPPED * (self.restored - before)
            backup.compact_revision = backup.revision
            self.world.ledger.replaced_at[store.cluster_id] = EPOCH + kernel.now
            store.become(backup, store.cluster_id + 1)
            store.quorum = not store.is_down
            self.world.history.restore(backup)
            self.world.faults.operators.forget_since(taken)

        kernel.call_at(min(kernel.now + kernel.random.uniform(0, 40), self.until), stop)
