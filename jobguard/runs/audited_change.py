"""Build the transaction that makes a change and writes its audit entries."""

from collections.abc import Iterable, Sequence

from jobguard.etcd.txn import compare_absent, get_op, put_op
from jobguard.etcd.wire import Compare, RequestOp, TxnResponse
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode
from jobguard.runs.records.operator import Audit
from jobguard.runs.transaction_parts import Transaction, first


def audited_change(
    keys: Keys, audits: Sequence[Audit], nonce: str, seen: Iterable[Compare], writes: Iterable[RequestOp]
) -> Transaction[int]:
    """Return a transaction that does `writes` if all of `seen` holds. `nonce` is random.

    Its result is the revision of the change, or 0 if nothing was changed. If the transaction is sent again
    because its answer was lost, it finds its own first audit entry.
    """
    entries = [
        keys.audit(audit.at, f"{nonce}-{number}" if number else nonce) for number, audit in enumerate(audits)
    ]

    def read(answer: TxnResponse) -> int:
        if answer.succeeded:
            return int(answer.revision)
        written = first(answer, 0)
        return int(written.mod_revision) if written else 0

    records = (put_op(entry, encode(audit)) for entry, audit in zip(entries, audits, strict=True))
    return Transaction(
        compare=(compare_absent(entries[0]), *seen),
        success=(*writes, *records),
        failure=(get_op(entries[0]),),
        read=read,
    )
