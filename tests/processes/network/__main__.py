"""Check that the store and its clients survive a network that drops packets: `make chaos-network`.

On loopback, a dead process closes its connections at once. A host that loses power closes nothing.
"""

import shutil
import tempfile
from pathlib import Path

import click

from tests.processes.network import judge, switch


@click.command()
@click.option(
    "--keep", type=click.Path(path_type=Path), help="A new folder for the logs and the nodes' data."
)
def main(keep: Path | None) -> None:
    """Cause each fault once, in network namespaces. Needs root, and exits with 1 on any violation."""
    switch.leave_the_machines_network()
    # The import is late, because the harness reserves ports on loopback when it is imported.
    from tests.processes.network import trial

    folder = keep or Path(tempfile.mkdtemp(prefix="jobguard-network-"))
    violations: list[str] = []
    try:
        click.echo(judge.TABLE_HEAD)
        with switch.connecting(trial.NODES) as network:
            for fault in trial.FAULTS:
                record = trial.run(fault, network, folder / fault.__name__)
                click.echo(judge.table_row(record))
                violations += [f"{record.fault}: {violation}" for violation in judge.violations(record)]
    finally:
        for violation in violations:
            click.echo(violation)
        if keep is None:
            shutil.rmtree(folder)
    click.echo(f"violations: {len(violations)}")
    raise SystemExit(bool(violations))


if __name__ == "__main__":
    main()
