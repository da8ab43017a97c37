"""`cute drill`: tests whether a cluster and its clients survive faults."""

from __future__ import annotations

import asyncio
import shlex
import shutil
import tempfile
from collections.abc import Callable, Sequence
from itertools import chain
from pathlib import Path
from random import Random
from typing import Final, TextIO

import click

from cute_logger.commands.addresses import usable_urls
from cute_logger.commands.cli.shared.connect import server_urls

from ...client.transport.links.urls import mask_passwords
from ...commands.cli.shared.connect import ca_option, connected_client, json_option, token_option
from ...commands.cli.shared.output import print_json
from ...common.units import duration_text, parse_period_ms
from ...node.setting_values import Number
from ..cluster import CuteCluster
from .drill import Drill, Event, Report, fault_cycle
from .faults import FAULTS
from .page import VIOLATIONS_SHOWN, operations_text, render_page, violations_text
from .workload import parse_workload

PERIOD_MS: Final = Number(1_000, 3_600_000, parse_period_ms, duration_text)
"""A drill's length: at most an hour, since all responses are kept in memory."""
_FAULTS = "\n".join(f"  {name:23}{fault.summary}" for name, fault in FAULTS.items())


@click.command(
    epilog=f"""\b
Faults (the last four are gentle; slow-* and hang-* are not included in all):
{_FAULTS}

\b
Examples:
  cute drill --for 60s --html drill.html
  cute drill --faults kill-leader,pause-leader --workload shop.orders:work
  cute drill --faults slow-disk-leader,hang-disk-follower,slow-network-leader
  cute drill --server http://log1:8101 --faults transfer,restart-by-hand
"""
)
@click.option(
    "--for",
    "period",
    metavar="TIME",
    default="60s",
    help="Stop injecting faults after this time.  [default: 60s]",
)
@click.option(
    "--faults",
    default="all",
    show_default=True,
    metavar="all|LIST",
    help="Comma-separated faults, injected repeatedly in this order.",
)
@click.option("--seed", type=click.IntRange(0), help="Seed for the order and targets of faults.")
@click.option(
    "--workload",
    metavar="MODULE:FUNCTION|COMMAND",
    help="A function or command that must survive the faults; runs alongside the drill's clients.",
)
@click.option(
    "--server",
    metavar="URL[,URL…]",
    help="Use an existing cluster, with gentle faults only.  [default: three local nodes]",
)
@click.option(
    "--html",
    metavar="FILE",
    type=click.File("w", encoding="utf-8"),
    help="Also write an HTML report.",
)
@token_option
@ca_option
@json_option
def drill(
    period: str,
    faults: str,
    seed: int | None,
    workload: str | None,
    server: str | None,
    html: TextIO | None,
    as_json: bool,
) -> int:
    """Run clients while nodes fail, and verify every response that they got.

    The last line is PASS, FAIL or VACUOUS (nothing was proven). Exit status 0 only for PASS.

    A workload is an `async def` that takes an AsyncClient, whose appends and reads are checked; or
    a command that finds the nodes in CUTE_SERVER and prints {"stream", "offset", "value"} as a line
    of JSON for each acknowledged record. Its values must be unique. The key is compared only if the
    line has "key". A workload is restarted when it ends; an exception or a non-zero exit status is
    a FAIL.
    """
    # CUTE_SERVER is not enough: a cluster that gets faults must be named explicitly.
    server = server or click.get_current_context().find_root().obj
    seed = Random().randrange(10**6) if seed is None else seed
    try:
        seconds = PERIOD_MS(period) / 1000
        work = parse_workload(workload) if workload else None
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    chosen = _chosen_faults(faults, is_gentle=server is not None)
    plan = fault_cycle(chosen, faults == "all", Random(seed))

    def on_event(event: Event) -> None:
        if not as_json:
            print(event.line(), flush=True)

    def run(urls: Sequence[str], cluster: CuteCluster | None = None) -> Report:
        return asyncio.run(Drill(urls, cluster, work, Random(seed), on_event).run(plan, seconds))

    report = _on_local_nodes(run) if server is None else run(asyncio.run(_nodes_of(server)))
    skipped = [name for name in chosen if all(each.fault != name for each in report.events)]
    if skipped and faults != "all" and not report.violations:
        click.echo(f"not injected within {period}: {', '.join(skipped)}. Raise --for", err=True)
    if html is not None:
        again = {"--faults": faults, "--for": period, "--seed": str(seed)}
        again |= {"--workload": workload} if workload else {}
        again |= {"--server": mask_passwords(server)} if server else {}
        html.write(render_page(report, shlex.join(["cute", "drill", *chain(*again.items())])))
    if as_json:
        print_json({"seed": seed, **report.to_dict()})
    else:
        for kind, text in report.violations[:VIOLATIONS_SHOWN]:
            print(f"{kind}: {text}")
        print(f"{violations_text(report)}; {operations_text(report)}; --seed {seed}")
        print(report.verdict)
    return 0 if report.verdict == "PASS" else 1


def _on_local_nodes(run: Callable[[Sequence[str], CuteCluster], Report]) -> Report:
    """Run the drill on new local nodes. Their logs and data are kept if anything is wrong."""
    folder = Path(tempfile.mkdtemp(prefix="cute-drill-"))
    is_well = True
    try:
        with CuteCluster(folder) as cluster:
            report = run(cluster.urls, cluster)
        is_well = not report.violations
        return report
    except Exception:
        is_well = False
        raise
    finally:
        if is_well:
            shutil.rmtree(folder)
        else:
            click.echo(f"the nodes' logs and data are in {folder}", err=True)


async def _nodes_of(server: str) -> list[str]:
    """Return the URLs of all nodes. Raises click.ClickException if any is unreachable."""
    async with connected_client(server) as client:
        nodes = (await client.cluster()).nodes
    if away := [node.id for node in nodes if node.http is None or not node.connected]:
        raise click.ClickException(
            f"{', '.join(away)} cannot be reached: the drill needs a healthy cluster"
        )
    urls = usable_urls((node.http for node in nodes), server_urls(server))
    if plain := [node.id for node in nodes if node.http not in urls]:
        raise click.ClickException(
            f"{', '.join(plain)} can be reached only without TLS: to allow that, name a node as"
            " http://HOST:PORT"
        )
    return urls


def _chosen_faults(faults: str, *, is_gentle: bool) -> list[str]:
    """Return the faults asked for. Raises click.UsageError."""
    possible = {
        name: fault
        for name, fault in FAULTS.items()
        if (fault.is_gentle if is_gentle else not fault.needs_help)
    }
    if faults == "all":
        return [
            name for name, fault in possible.items() if not (fault.needs_help or fault.degrades)
        ]
    chosen = [name.strip() for name in faults.split(",")]
    for name in chosen:
        if name not in possible:
            raise click.UsageError(f"--faults: expected one of {', '.join(possible)}, got {name!r}")
    return chosen
