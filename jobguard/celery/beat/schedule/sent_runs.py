"""Say which runs another scheduler would count as its own: the scheduled ones whose message has left."""

from datetime import UTC, datetime

from jobguard.celery.beat.leader_store import LeaderStore
from jobguard.etcd.txn import prefix_end
from jobguard.etcd.wire import RangeRequest
from jobguard.observe.reader import Reader, under
from jobguard.runs.records.encoding import readable
from jobguard.runs.records.run import Done, Open, Verdict

SCHEDULED = ("schedule", "catch-up")


def sent_after(store: LeaderStore, job: str, moment: datetime) -> list[Open | Done]:
    """Read the sent runs of a job that were planned for a time after `moment`."""
    keys = store.keys
    ended = RangeRequest(
        key=keys.key("done", job, _second_of(moment)),
        range_end=prefix_end(keys.prefix("done", job)),
    )
    asked = [ended, under(keys.prefix("open", job)), under(keys.prefix("running", job))]
    dones, opens, claims = Reader(store.client).read(*asked).ranges
    claimed = {keys.occurrence(kv.key) for kv in claims}
    sent: list[Open | Done] = [*filter(_was_sent, readable(dones, Done))]
    for record in readable(opens, Open):
        if record.published or record.occurrence in claimed:
            sent.append(record)
    return [run for run in sent if run.trigger in SCHEDULED and run.nominal > moment]


def _second_of(moment: datetime) -> str:
    """Return what the keys of all runs in this second begin with."""
    return f"{moment.astimezone(UTC):%Y-%m-%dT%H:%M:%S}"


def _was_sent(done: Done) -> bool:
    return bool(done.blocked_by) or done.verdict not in (Verdict.MISSED, Verdict.SKIPPED)
