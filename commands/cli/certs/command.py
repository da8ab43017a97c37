"""`cute certs`: TLS certificates for nodes."""

from __future__ import annotations

from pathlib import Path

import click

from cute_logger.node.addresses import is_address, parse_names
from cute_logger.node.setting_values import parse_node_id

from ..shared.connect import json_option
from ..shared.option_types import LocalPath, days_type
from ..shared.output import print_json


@click.group(epilog="Example: cute certs init certs --node n1=10.0.0.1 --node n2=10.0.0.2")
def certs() -> None:
    """Create TLS certificates for nodes."""


@certs.command(
    epilog="Example: cute certs init certs --node n1=10.0.0.1,log1.example.org --node n2=10.0.0.2"
)
@click.argument("folder", metavar="DIR", type=LocalPath(file_okay=False, path_type=Path))
@click.option(
    "nodes",
    "--node",
    metavar="ID=HOST[,HOST]…",
    multiple=True,
    required=True,
    help="A node id with all of its host names and addresses; repeatable.",
)
@click.option(
    "--days",
    type=days_type(1, 3650),
    default=365,
    show_default=True,
    help="Validity of the node certificates; the CA is valid for ten years.",
)
@click.option("--renew", is_flag=True, help="Replace these nodes' existing certificates.")
@json_option
def init(folder: Path, nodes: tuple[str, ...], days: int, renew: bool, as_json: bool) -> None:
    """Create a certificate and key for each node, signed by the CA in DIR.

    The first run also creates the CA. Each node needs ca.pem and its own two files. Keep ca-key.pem
    secret: its holder can impersonate any node. Nothing is replaced without --renew.
    """
    from cute_logger.storage.filesystem import make_folders

    from ...certs.authority import load_or_create, write_files
    from ...certs.verification import verify_issued

    hosts_of = dict(map(_parse_node, nodes))
    if len(hosts_of) < len(nodes):
        raise click.UsageError("--node: duplicate node id")
    try:
        make_folders(str(folder), 0o777)
        authority, is_new = load_or_create(folder)
        files = authority.files if is_new else {}
        for node, hosts in hosts_of.items():
            path = folder / f"{node}.pem"
            if path.exists() and not renew:
                click.echo(f"{path} already exists; use --renew to replace it", err=True)
            else:
                files |= authority.issue_certificate(node, hosts, days)
                if warning := verify_issued(folder, files, node, hosts):
                    click.echo(f"warning: {warning}", err=True)
        write_files(folder, files)
    except ValueError as error:
        raise click.ClickException(str(error)) from error
    written = [str(folder / name) for name in files]
    if as_json:
        print_json({"written": written})
    else:
        for name in written:
            click.echo(name)


def _parse_node(text: str) -> tuple[str, set[str]]:
    node, _, after = text.partition("=")
    hosts = {host.strip() for host in after.split(",")}
    addresses = {host for host in hosts if is_address(host)}
    try:
        if node == "ca" or node.endswith("-key"):
            raise ValueError("'ca' and '…-key' are reserved for other files")
        return parse_node_id(node), addresses | parse_names([*(hosts - addresses)])
    except ValueError as error:
        raise click.UsageError(f"--node {text}: {error}") from error
