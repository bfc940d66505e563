"""The results as Markdown: a table for each kind of work."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from benchmarks.midnight import FLOOR, KILLED_IN_BURST, OURS, PEER_S_MAX, WORK
from benchmarks.plan import Plan
from benchmarks.results import Quantity, Results, Row


@dataclass(frozen=True)
class Section:
    """Works that are shown in one table, and what their sizes count."""

    title: str
    sizes: str
    works: tuple[str, ...]
    remark: str = ""


@dataclass(frozen=True)
class Listing:
    """A work of which each subject has a line of its own."""

    title: str
    work: str
    remark: str


SUBJECTS = ("etcd", "jobguard")
MORE: dict[Quantity, str] = {"processor": "CPU µs", "memory": "MiB"}
OF_A_TASK: dict[Quantity, str] = {
    "pool processes": "pool µs",
    "main process": "main process µs",
    "processor": "store µs",
}

REQUESTS = Section(
    "Requests",
    "connections",
    (
        *("put", "put to a follower", "linearizable range", "serializable range"),
        *("compare and swap", "lease keepalive"),
    ),
    "CPU time is per request, summed over the three nodes.",
)
WATCH = Section(
    "Watch",
    "watchers",
    ("watch",),
    "Events per second to all watchers together. The one writer puts again once every watcher has seen the "
    "put before; an event's delay is from its put being sent until it arrived.",
)
GROWTH = (
    Section(
        "Live keys",
        "keys",
        ("put with live keys",),
        "Puts over 64 connections on keys that are there; memory is what the leader's process has of its own "
        "afterwards, without pages of files.",
    ),
    Section("Leases", "leases", ("keepalive of leases",), "Keepalives over 64 connections."),
    Section("Nodes", "nodes", ("put on nodes",), "Puts over 64 connections to the leader."),
)
LOCK = Listing("Lock and unlock from Python", "lock + unlock", "One client takes an uncontended lock.")
TASK = Listing(
    "Celery tasks",
    "Celery task",
    "A prefork worker with two processes runs empty tasks, and stores their results. The table shows how "
    "many queued tasks it finishes per second, and how long a single task takes from sending to result. The "
    "broker and the three nodes run in every case. The last three columns are CPU time per task.",
)
TAKEOVERS = ("takeover after kill -9", KILLED_IN_BURST, "takeover after SIGTERM")


def markdown(plan: Plan, results: Results, machine: Sequence[tuple[str, str]]) -> str:
    return "\n".join(
        [
            "# Benchmark results",
            "",
            "Written by `make bench`. Everything runs on [one machine](#machine), and takes turns with its "
            "peers. Only the ratios mean anything on another machine. On a shared virtual machine, even "
            "turns of the same build can differ several times over, most of all with few connections.",
            "",
            "![when the last of many jobs begins, and the store's rates compared with etcd's](RESULTS.svg)",
            "",
            *midnight(plan, results),
            *takeovers(results),
            *listed(TASK, results),
            *listed(LOCK, results),
            "## How the stores are measured",
            "",
            "Three nodes of each store, asked through the same JSON gateway with `wrk` (one thread). Figures "
            f"are medians of {results.rounds} rounds, {plan.seconds:g} s a measurement after a warm-up. Live "
            "keys, leases and nodes are measured in every other round. In its turn a store is alone on the "
            "machine, on empty files of the same disk, and as durable as it is by default.",
            "",
            *compared(REQUESTS, results),
            *(line for build in other_builds(results) for line in compared(REQUESTS, results, build)),
            *(line for section in (WATCH, *GROWTH) for line in compared(section, results)),
            "## Machine",
            "",
            *table(("", ""), machine),
        ]
    )


def midnight(plan: Plan, results: Results) -> Iterator[str]:
    rows = results.rows(WORK)
    if not rows:
        return
    yield from ("## Many jobs that are due at once", "")
    yield (
        f"Each job has a crontab for the same minute, and a task that only writes down the time. One prefork "
        f"worker has {plan.pool_processes} processes, the broker is Redis, and jobguard's store has three "
        f"nodes. django-celery-beat uses SQLite. A peer gets {PEER_S_MAX:g} s at most. For {rows[0].size:,} "
        f"jobs, the floor and jobguard are medians of {len(results.samples[rows[0], OURS])} turns; the other "
        f"lines are one turn each. jobguard's CPU time includes the {plan.settle_s:g} s after the last body "
        "began, in which it finishes its records."
    )
    yield ""
    shown: tuple[Quantity, ...] = ("first", "beat", "worker", "store")
    yield from table(
        ("jobs", "", "last body begins after", "× the floor", "first, s", "beat ms", "worker ms", "store ms"),
        [
            (
                f"{row.size:,}",
                subject,
                last_body(row, subject, results),
                ratio(results.median(row, subject, "seconds"), results.median(row, FLOOR, "seconds")),
                *(number(results.median(row, subject, each)) for each in shown),
            )
            for row in rows
            for subject in results.subjects(WORK)
        ],
    )
    yield from ("The milliseconds are CPU time for each run. Afterwards, with nothing due:", "")
    yield from table(
        ("jobs", "beat and three nodes, % of a core", "largest node, MiB"),
        [
            (f"{row.size:,}", *(number(results.median(row, OURS, each)) for each in ("idle", "memory")))
            for row in rows
        ],
    )


def last_body(row: Row, subject: str, results: Results) -> str:
    if (seconds := results.median(row, subject, "seconds")) is not None:
        return f"{number(seconds)} s"
    return f"{results.median(row, subject, 'begun') or 0:,.0f} had begun after {PEER_S_MAX:g} s"


def other_builds(results: Results) -> list[str]:
    return [subject for subject in results.subjects("put") if subject not in SUBJECTS]


def compared(section: Section, results: Results, build: str = "jobguard") -> Iterator[str]:
    """Compare a build of our store with etcd in the works for which it was measured."""
    rows = [row for work in section.works for row in results.rows(work) if (row, build) in results.samples]
    if not rows:
        return
    more = [
        (quantity, unit)
        for quantity, unit in MORE.items()
        if any(results.median(row, build, quantity) is not None for row in rows)
    ]
    title = section.title if build == "jobguard" else f"{section.title} to {build}"
    yield from (f"## {title}", "", *([section.remark, ""] if section.remark else []))
    heads = [
        "",
        section.sizes,
        "etcd /s",
        "jobguard /s",
        "ratio",
        "etcd p50 / p99 ms",
        "jobguard p50 / p99 ms",
    ]
    yield from table(
        [*heads, *(f"{subject} {unit}" for _, unit in more for subject in SUBJECTS)],
        [line(row, results, ("etcd", build), [quantity for quantity, _ in more]) for row in rows],
    )


def line(row: Row, results: Results, subjects: tuple[str, str], more: Sequence[Quantity]) -> list[str]:
    etcd, ours = (results.median(row, subject, "rate") for subject in subjects)
    cells = [row.work, f"{row.size:,}", number(etcd), number(ours), ratio(ours, etcd)]
    cells += [latency(row, subject, results) for subject in subjects]
    return cells + [number(results.median(row, subject, each)) for each in more for subject in subjects]


def listed(listing: Listing, results: Results) -> Iterator[str]:
    """Each subject's numbers; nothing when there are none."""
    rows = results.rows(listing.work)
    if not rows:
        return
    yield from (f"## {listing.title}", "", listing.remark, "")
    subjects = results.subjects(listing.work)
    more = [
        quantity
        for quantity in OF_A_TASK
        if any(results.median(row, subject, quantity) is not None for row in rows for subject in subjects)
    ]
    yield from table(
        ("", "per second", "p50 / p99 ms", *(OF_A_TASK[quantity] for quantity in more)),
        [
            (
                subject,
                number(results.median(row, subject, "rate")),
                latency(row, subject, results),
                *(number(results.median(row, subject, quantity)) for quantity in more),
            )
            for row in rows
            for subject in subjects
        ],
    )


def takeovers(results: Results) -> Iterator[str]:
    rows = [row for work in TAKEOVERS for row in results.rows(work)]
    if not rows:
        return
    yield from ("## Takeover by another beat", "")
    yield (
        "Seconds from the signal to the leading beat until another has published. For redbeat it is what is "
        "left of its lock, which a killed beat cannot release: no other beat schedules before. The many jobs "
        "are the largest number above; each of them must begin exactly once."
    )
    yield ""
    yield from table(
        ("", "", "seconds"),
        [
            (row.work, subject, number(results.median(row, subject, "seconds")))
            for row in rows
            for subject in results.subjects(row.work)
        ],
    )


def latency(row: Row, subject: str, results: Results) -> str:
    p50, p99 = (results.median(row, subject, quantity) for quantity in ("p50", "p99"))
    return f"{number(p50)} / {number(p99)}"


def ratio(ours: float | None, theirs: float | None) -> str:
    return f"{ours / theirs:.2f} ×" if ours is not None and theirs else "–"


def number(value: float | None) -> str:
    """With as many digits as mean something."""
    if value is None:
        return "–"
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def table(heads: Sequence[str], lines: Sequence[Sequence[str]]) -> Iterator[str]:
    yield f"| {' | '.join(heads)} |"
    yield f"|{'---|' * len(heads)}"
    for cells in lines:
        yield f"| {' | '.join(cells)} |"
    yield ""
