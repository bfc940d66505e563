"""`jobguard cluster init`, `add-host` and `renew`: write the config folders of a secure cluster.

Invariant: `provision.folders` is imported only inside these commands, because it needs the extra
`certificates`. The other commands of `jobguard cluster` must work without that extra.
"""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import click

from jobguard.cli.command import print_error_and_exit, print_table
from jobguard.client import Client
from jobguard.errors import ConfigurationError, JobguardError
from jobguard.operate import members
from jobguard.settings import Settings
from jobguard.system.extras import install_command

OUT = click.option(
    "--out",
    required=True,
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="The folder with the cluster's config folders.",
)


@contextmanager
def _provisioning() -> Iterator[None]:
    """Say how to install the extra if it is missing, and print an error of jobguard as a sentence."""
    if not (find_spec("cryptography") and find_spec("bcrypt")):
        name = click.get_current_context().info_name
        raise click.ClickException(f"jobguard cluster {name} needs: {install_command('certificates')}")
    try:
        yield
    except JobguardError as error:
        print_error_and_exit(error, "table", changes=False)


@click.command(epilog="Example: jobguard cluster init db1 db2 db3 --out cluster/")
@click.argument("words", metavar="HOSTS...", nargs=-1, required=True)
@OUT
def init(words: tuple[str, ...], out: Path) -> None:
    """Write certificates, users and settings for a new cluster on HOSTS.

    A host is a DNS name or an address. Its full form is NAME=HOST:PORT, where PORT is for clients (2379) and
    the next port for peers. The command contacts no host, and never overwrites a folder.
    """
    with _provisioning():
        from jobguard.provision import folders

        hosts = folders.parse_hosts(words)
        folders.create(out, hosts)
    app = out / folders.APP
    rows = [
        *(
            (out / host.name, f"the node at {host.client_url}", _start_command(out / host.name))
            for host in hosts
        ),
        (app, "beats, workers, web UI", f"export JOBGUARD_CONFIG_DIR={shlex.quote(str(app))}"),
        (out / folders.ADMIN, "you alone", "keep it secret: it has root's password and the authority's key"),
    ]
    print_table(("FOLDER", "FOR", "NEXT"), rows, "")
    if len(hosts) == 1:
        click.echo("With one node, jobs wait while it is down. Copy its backups to another host.", err=True)
    elif len(hosts) == 2:
        click.echo("Warning: two nodes are worse than one, because both must be up.", err=True)


@click.command("add-host", epilog="Example: jobguard cluster add-host db4 --out cluster/")
@click.argument("word", metavar="HOST")
@OUT
def add_host(word: str, out: Path) -> None:
    """Add HOST to the running cluster, and write its folder.

    It logs in with the folder `admin` in --out. If it is interrupted, run it again.
    """
    with _provisioning():
        from jobguard.provision import folders

        host = folders.parse_host(word)
        folders.load_authority(out)
        with Client.from_settings(Settings.from_folder(str(out / folders.ADMIN))) as client:
            listed = client.members()
            running = [(member.name, url) for member in listed if member.name for url in member.peerURLs]
            if (host.name, host.peer_url) in running:
                folders.add_endpoint(out, host.client_url)
                click.echo(f"{host.name} is a member already.")
                _advise_endpoint(host.client_url)
                return
            for name, url in running:
                if name == host.name or url == host.peer_url:
                    raise ConfigurationError(f"the member {name} at {url} has this name or this address")
            folders.create_for_added(out, host, [f"{name}={url}" for name, url in running])
            if not any(host.peer_url in member.peerURLs for member in listed):
                members.add(client, [host.peer_url])
        folders.add_endpoint(out, host.client_url)
        first = running[0][0] if len(running) == 1 else ""
        if first:
            folders.end_founding(out / first)
    click.echo(f"{host.name} was added. Copy {out / host.name} to that host, and start the node there:")
    click.echo(f"  {_start_command(out / host.name)}")
    click.echo("If that host still has data from before a restore, move it away first.")
    _advise_endpoint(host.client_url)
    if first:
        click.echo(
            f'On the host of {first}, set initial-cluster-state = "existing" in store.toml. No restart is '
            f"needed. Without that, {first} would begin a second, empty store if it lost its disk."
        )


def _advise_endpoint(url: str) -> None:
    # To copy the folder app again would undo a new password, and other changes that were made on the hosts.
    click.echo(f"Add {url} to endpoints in each settings.toml on your hosts.")
    click.echo("Then restart the beats, workers and web UIs, at the latest before you remove a host.")


@click.command(epilog="Example: jobguard cluster renew --out cluster/")
@OUT
@click.option(
    "--admin",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="The config folder `admin`, if it is not in --out.",
)
def renew(out: Path, admin: Path | None) -> None:
    """Renew the certificates in the nodes' folders, also expired ones. Each file keeps its owner."""
    with _provisioning():
        from jobguard.provision import folders

        renewed = folders.renew(out, admin)
    print_table(("CERTIFICATE", "VALID UNTIL"), [(path, f"{end:%F}") for path, end in renewed.items()], "")
    click.echo("The nodes use the new files without a restart.", err=True)
    click.echo("If you copy one to its host, keep the owner of the file that it replaces.", err=True)


def _start_command(folder: Path) -> str:
    return f"jobguard store --config-dir {shlex.quote(str(folder))} --data-dir /var/lib/jobguard"
