"""Compare the whole states of machines."""

import hashlib

import msgspec

from jobguard_store.machine.apply import Machine


def digest_of(machine: Machine) -> bytes:
    """Return a digest of the whole state. Machines that applied the same commands have equal digests."""
    encode, auth = msgspec.msgpack.encode, machine.auth
    leases = [(lease, machine.leases.ttl(lease)) for lease in sorted(machine.leases.ids())]
    digest = hashlib.sha256()
    digest.update(
        encode((machine.revision, machine.compact_revision, leases, sorted(machine.alarms.items())))
    )
    digest.update(
        encode((auth.enabled, auth.revision, sorted(auth.users.items()), sorted(auth.roles.items())))
    )
    for record in machine.keys:
        digest.update(encode(msgspec.structs.astuple(record)))
    return digest.digest()
