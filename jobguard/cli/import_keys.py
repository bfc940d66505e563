"""`jobguard store import`: copy keys from another store into this one, or back."""

import sys

import click

from jobguard.cli.command import Invocation, command, print_table
from jobguard.errors import ConfigurationError
from jobguard.inputs.urls import endpoint_urls
from jobguard.operate.copy_keys import Comparison, compare_stores, copy_keys


@command(
    name="import",
    reads=False,
    epilog="Example: jobguard store import --from http://etcd:2379 --prefix /app/ --yes",
)
@click.option(
    "--from", "urls", metavar="URLS", help="The nodes to copy from, comma-separated, or a database."
)
@click.option("--to", metavar="URLS", help="Instead of --from: copy from this host's store to that one.")
@click.option("--prefix", required=True, help="Copy the keys that begin with this; '' means all keys.")
@click.option("--overwrite", is_flag=True, help="Replace keys that have another value here.")
@click.option("--yes", is_flag=True, help="Copy the keys. Without this flag, it is a dry run.")
def import_keys(
    call: Invocation, urls: str | None, to: str | None, prefix: str, overwrite: bool, yes: bool
) -> None:
    """Copy the keys of a prefix from another store, such as a real etcd or PostgreSQL.

    Nodes of both stores get the same certificate and user, unless the URLs name one. Leases are not copied,
    and neither are the keys that belong to them, such as locks.
    """
    if (urls is None) == (to is None):
        raise click.UsageError("give either --from or --to")
    try:
        other = call.client.at(endpoint_urls(urls or to or ""))
    except ConfigurationError as error:
        raise ConfigurationError(f"{'--from' if to is None else '--to'}: {error}") from None
    source, target = (other, call.client) if to is None else (call.client, other)
    if same := set(source.urls) & set(target.urls):
        raise ConfigurationError(
            f"{same.pop()} is the store to copy from and the one to copy to: --endpoints names "
            f"the {'latter' if to is None else 'former'}"
        )
    comparison = compare_stores(source, target, prefix)
    if yes:
        if comparison.differ and not overwrite:
            raise ConfigurationError(
                f"nothing was written, because {comparison.differing} would be replaced: --overwrite does it"
            )
        count = comparison.missing + len(comparison.differ)
        with click.progressbar(length=count, label=f"Copying {prefix}", file=sys.stderr) as bar:
            for written in copy_keys(source, target, prefix, overwrite=overwrite):
                bar.update(written)
    call.answer(comparison, lambda: _print(comparison, yes))
    if not yes and (comparison.missing or comparison.differ):
        replacing = ", and --overwrite also those that differ" if comparison.differ and not overwrite else ""
        click.echo(
            "Leases and revisions are not copied. So fencing tokens start over, and fenced databases "
            f"reject them until you call `move`.\nNothing was written: --yes copies the keys{replacing}.",
            err=True,
        )


def _print(comparison: Comparison, written: bool) -> None:
    rows = [
        (comparison.missing, "added" if written else "would be added"),
        (comparison.same, "are there"),
        (len(comparison.differ), f"{'replaced' if written else 'differ'}: {comparison.differing}"),
        (comparison.leased, "belong to leases, and stay behind"),
    ]
    print_table(("KEYS", ""), [row for row in rows if row[0]], "There are no such keys.")
