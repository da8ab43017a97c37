"""`cute bench`: a cluster's throughput and latency under load, as clients see them."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from ...common.units import parse_duration_ms
from ..addresses import nodes_first
from ..bench.case import BATCH_BYTES, Case, Kind
from ..bench.results import Outcome
from ..bench.runner import WorkerFailed, measure
from ..bench.target import CuteTarget
from .shared.connect import async_command, connected_client, json_option, server_option, server_urls
from .shared.option_types import Amount, seconds_type, size_type
from .shared.output import print_json, print_table

COLUMNS = (
    "case", "records/s", "MB/s", "p50 ms", "p99 ms", "p99.9 ms", "max ms", "client µs", "errors",
)  # fmt: skip


@click.command(epilog="Example: cute bench pipelined tail --value-bytes 100 --readers 20")
@click.argument(
    "kinds",
    nargs=-1,
    metavar="[CASE]…",
    type=click.Choice([kind.value for kind in Kind], case_sensitive=False),
)
@click.option(
    "--value-bytes", "sizes", type=size_type(8, 1_000_000), multiple=True, default=(1000,),
    show_default=True, help="Value size; repeatable.",
)  # fmt: skip
@click.option(
    "--producers",
    type=click.IntRange(1, 1000),
    default=1,
    show_default=True,
    help="Number of concurrent producers.",
)
@click.option(
    "--readers",
    type=click.IntRange(1, 1000),
    default=10,
    show_default=True,
    help="Number of concurrent readers.",
)
@click.option(
    "--streams", type=click.IntRange(1, 1000), default=1, show_default=True,
    help="Number of streams; each has at least one producer and one reader.",
)  # fmt: skip
@click.option(
    "--processes", type=click.IntRange(1, 64), default=1, show_default=True,
    help="Spread the producers, or readers, over this many processes.",
)  # fmt: skip
@click.option(
    "--rate", type=click.FloatRange(0.1, 1e6), default=500.0, show_default=True,
    help="Total records per second for fixed-rate and tail.",
)  # fmt: skip
@click.option(
    "--seconds",
    type=seconds_type(0.1, 3600),
    default=5.0,
    show_default=True,
    help="Duration of each case; catch-up reads to the end.",
)
@click.option(
    "--records", type=click.IntRange(0), default=0,
    help="Records per stream for catch-up.  [default: 128 MiB, 500,000 at most]",
)  # fmt: skip
@click.option(
    "--linger-ms",
    type=Amount(click.FloatRange(0), parse_duration_ms),
    default=5.0,
    show_default=True,
    help="How long a producer waits for a batch to fill.",
)
@click.option(
    "--batch-bytes",
    type=size_type(1),
    default=BATCH_BYTES,
    show_default=True,
    help="Send a batch as soon as it reaches this size.",
)
@click.option(
    "--in-flight",
    type=click.IntRange(1),
    default=5,
    show_default=True,
    help="Maximum batches in flight per producer.",
)
@server_option
@json_option
@async_command
async def bench(
    kinds: Sequence[str],
    sizes: Sequence[int],
    server: str | None,
    as_json: bool,
    **settings: float,
) -> int:
    """Benchmark a cluster with the named CASES, or with all of them.

    \b
    one-in-flight  each producer waits for the acknowledgement, then appends again
    pipelined      producers batch and send as fast as they can
    fixed-rate     appends on a schedule; latency counts from the scheduled time
    catch-up       readers read a stream from beginning to end
    tail           readers follow; latency from an append's scheduled time to its read

    An acknowledged record is on disk on a majority. Values are random bytes. The command creates
    its own streams, named bench-…, and deletes them afterwards; until then they use disk space on
    the nodes. Client µs is the load generator's CPU time per record. Exit status 1 if anything
    failed.
    """
    cases = [_build_case(Kind(kind), size, settings) for kind in kinds or Kind for size in sizes]
    async with connected_client(server) as client:
        nodes = (await client.cluster()).nodes
    # Members first, to spread the load; their advertised URLs may be unreachable from here.
    servers = nodes_first((node.http for node in nodes), server_urls(server))
    outcomes = []
    for case in cases:
        admin = CuteTarget(servers, case)
        try:
            if sys.stderr.isatty():
                click.echo(f"{case.name} …", err=True)
            outcomes.append(await measure(case, servers, admin))
        except (TimeoutError, WorkerFailed) as failure:
            raise click.ClickException(f"{case.name}: {failure}") from failure
        finally:
            await admin.close()
    _print_outcomes(outcomes, as_json=as_json)
    return 1 if any(outcome.errors for outcome in outcomes) else 0


def _build_case(kind: Kind, value_bytes: int, settings: dict[str, float]) -> Case:
    streams = settings["streams"]
    wanted = {
        **settings,
        "producers": max(settings["producers"], streams),
        "readers": max(settings["readers"], streams),
        "warm_up_s": min(1.0, settings["seconds"] / 4),
    }
    try:
        return Case(kind, value_bytes, **wanted)  # type: ignore[arg-type]
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _print_outcomes(outcomes: Sequence[Outcome], *, as_json: bool) -> None:
    if as_json:
        print_json({"cases": [outcome.to_dict() for outcome in outcomes]})
    else:
        print_table(COLUMNS, [outcome_row(outcome) for outcome in outcomes])
    for outcome in outcomes:
        if outcome.error is not None:
            told = f"cute: {outcome.case.name}: {outcome.errors} failed, first: {outcome.error}"
            click.echo(told, err=True)


def outcome_row(outcome: Outcome) -> list[str]:
    latency = outcome.latency_ms or {}
    milliseconds = (latency.get(name) for name in ("p50", "p99", "p99.9", "max"))
    return [
        outcome.case.name,
        f"{outcome.records_per_s:,.0f}",
        f"{outcome.mb_per_s:,.1f}",
        *("-" if figure is None else f"{figure:.2f}" for figure in milliseconds),
        f"{outcome.client_cpu_us:.1f}",
        str(outcome.errors),
    ]
