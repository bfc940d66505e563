"""Copy the keys of a prefix from one store into another, such as from a real etcd into ours.

Keys that belong to leases stay behind. They are locks and the like, whose holders live in the old store.
The mark of the job summaries is a revision, which means nothing in another store, so it is set again.
The origin of the live configuration stays behind too, because each store has its own.
"""

from collections.abc import Iterator, Sequence

import msgspec

from jobguard.client import Client
from jobguard.errors import ConfigurationError, NotPermitted, Unavailable
from jobguard.etcd.txn import (
    compare_mod,
    get_op,
    keys_read,
    name_of,
    prefix_end,
    put_op,
    ranges_read,
    to_bytes,
)
from jobguard.etcd.wire import KeyValue, RequestOp
from jobguard.runs.keys import Keys
from jobguard.runs.records.encoding import encode, first_readable
from jobguard.runs.summary.job_summary import Summarised, ended_after
from jobguard.runs.transaction_parts import TOGETHER

_PART_BYTES = 1 << 20
"""A store takes 1.5 MiB in one request, and JSON needs a third more than the bytes themselves."""
_NAMED_MAX = 5


class SourceUnavailable(Unavailable):
    """The store to copy from does not answer."""


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """How many keys of the other store are missing here, are here already, or belong to leases.

    `differ` names those that have another value here.
    """

    missing: int = 0
    same: int = 0
    leased: int = 0
    differ: tuple[str, ...] = ()

    @property
    def differing(self) -> str:
        more = f" and {len(self.differ) - _NAMED_MAX} more" if len(self.differ) > _NAMED_MAX else ""
        return ", ".join(self.differ[:_NAMED_MAX]) + more


def compare_stores(source: Client, client: Client, prefix: str) -> Comparison:
    """Compare the keys below `prefix` in `source` with those in the client's store."""
    try:
        # Unlike a request for keys, this fails at once if the nodes refuse connections.
        source.endpoints.page("/version", source.timeout)
    except Unavailable as error:
        raise SourceUnavailable(str(error)) from error
    missing = same = leased = 0
    differ: list[str] = []
    for part in _parts(source, prefix):
        staying = list(filter(_is_copied, part))
        leased += sum(bool(kv.lease) for kv in part)
        for kv, here in zip(staying, _here(client, staying), strict=True):
            if here is None:
                missing += 1
            elif here.value == kv.value or _namespace_of_mark(kv, prefix):
                same += 1
            else:
                differ.append(kv.key.decode(errors="backslashreplace"))
    return Comparison(missing=missing, same=same, leased=leased, differ=tuple(differ))


def copy_keys(source: Client, client: Client, prefix: str, *, overwrite: bool) -> Iterator[int]:
    """Copy the keys that are missing here, and yield after each transaction how many keys it has written.

    Keys with another value here are replaced if `overwrite` is set. Otherwise they raise ConfigurationError.
    """
    for part in _parts(source, prefix):
        marks = {kv.key: keys for kv in part if (keys := _namespace_of_mark(kv, prefix))}
        yield _copy(client, [kv for kv in part if _is_copied(kv) and kv.key not in marks], overwrite)
        # The verdicts of these namespaces have been copied by now, because their keys sort before the mark.
        for keys in marks.values():
            if overwrite or client.get(keys.summarised()) is None:
                _set_mark(source, client, keys)
                yield 1


def _is_copied(kv: KeyValue) -> bool:
    return not kv.lease and kv.key != _namespace_of(kv).config_origin()


def _namespace_of(kv: KeyValue) -> Keys:
    """Return the namespace of a key that lies directly below it."""
    parts = kv.key.decode(errors="replace").split("/")
    return Keys(name_of(parts[-2])) if len(parts) > 1 else Keys()


def _namespace_of_mark(kv: KeyValue, prefix: str) -> Keys | None:
    """If this is the mark of a namespace whose verdicts are copied too, return that namespace's keys."""
    keys = _namespace_of(kv)
    return keys if kv.key == keys.summarised() and keys.prefix("done").startswith(to_bytes(prefix)) else None


def _set_mark(source: Client, client: Client, keys: Keys) -> None:
    """Mark the copied verdicts as counted. Write those again that the source has not counted yet."""
    kv = source.get(keys.summarised())
    mark = first_readable([kv], Summarised)
    asked = ended_after(keys, mark.until(kv.mod_revision) if kv and mark else 0, limit=0)
    copied = client.range(keys.summarised()).revision
    (uncounted,) = ranges_read(source.txn(success=[RequestOp(request_range=asked)]))
    for verdict in uncounted:
        client.txn_until_known([], [put_op(verdict.key, verdict.value)])
    client.txn_until_known([], [put_op(keys.summarised(), encode(Summarised(revision=int(copied))))])


def _copy(client: Client, part: Sequence[KeyValue], overwrite: bool) -> int:
    while True:
        pairs = list(zip(part, _here(client, part), strict=True))
        pairs = [(kv, here) for kv, here in pairs if here is None or here.value != kv.value]
        if not overwrite and any(here for _, here in pairs):
            raise ConfigurationError("a key was changed here meanwhile: run this again, or add --overwrite")
        unchanged = [compare_mod(kv.key, here.mod_revision if here else 0) for kv, here in pairs]
        writes = [put_op(kv.key, kv.value) for kv, _ in pairs]
        if not writes or client.txn_until_known(unchanged, writes).succeeded:
            return len(writes)


def _here(client: Client, part: Sequence[KeyValue]) -> list[KeyValue | None]:
    if not part:
        return []
    answer = client.txn(success=[get_op(kv.key) for kv in part])
    return keys_read(answer)


def _parts(source: Client, prefix: str) -> Iterator[list[KeyValue]]:
    """Yield all keys below `prefix`, as of one revision, in parts that fit into a transaction."""
    start = to_bytes(prefix) or b"\0"
    end = prefix_end(prefix)
    revision = 0
    more = True
    while more:
        try:
            page = source.range(start, end, limit=TOGETHER, revision=revision, uncounted=True)
        except Unavailable as error:
            raise SourceUnavailable(str(error)) from error
        except NotPermitted as error:
            raise NotPermitted(error.code, f"{', '.join(source.urls)}: {error}") from error
        revision = revision or page.revision
        more = page.more
        part: list[KeyValue] = []
        size = 0
        for kv in page.kvs:
            size += len(kv.key) + len(kv.value)
            if part and size > _PART_BYTES:
                yield part
                part = []
                size = len(kv.key) + len(kv.value)
            part.append(kv)
            start = kv.key + b"\0"
        if part:
            yield part
