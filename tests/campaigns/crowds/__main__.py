"""Crowds of clients at nodes whose memory limit a watchdog enforces. Linux only; needs `ss`."""

from __future__ import annotations

import argparse
import asyncio
import logging
import resource
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import aclosing
from types import ModuleType

from . import crowd, neighbours, rates, slow, soak, stalled
from .behaviours import BEHAVIOURS, WAYS
from .loads import LOADS
from .readers import READERS


def _add_part(
    parts: argparse._SubParsersAction,
    module: ModuleType,
    clients: int,
    ways: Sequence[str],
    *,
    default_ways: Sequence[str] = (),
    security: Sequence[str] = ("plain", "tls"),
) -> Callable[..., object]:
    """Add a part with the options that all have; return the function that adds further ones."""
    part = parts.add_parser(
        module.__name__.rpartition(".")[2],
        help=module.__doc__,
        description=module.__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    part.set_defaults(run=module.run)
    part.add_argument("--cute", metavar="PATH", help="the command of another build to run")
    part.add_argument("--clients", type=int, default=clients, help="number of clients")
    part.add_argument("--mib", type=int, default=1024, help="each node's memory limit")
    part.add_argument(
        "--ways", nargs="+", choices=ways, default=default_ways or ways, help="what to run"
    )
    part.add_argument(
        "--security", nargs="+", choices=["plain", "tls"], default=security, help="what to run"
    )
    return part.add_argument


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="crowds", description=__doc__)
    parts = parser.add_subparsers(title="parts; the default is the first", required=True)

    add = _add_part(parts, crowd, 500, [crowd.MIXED, *WAYS], default_ways=[crowd.MIXED])
    behaviours = [*BEHAVIOURS, crowd.PHASED]
    add("--behaviours", nargs="+", choices=behaviours, default=behaviours, help="what to run")
    add("--seconds", type=float, default=20, help="time of being slow, stalled or gone")
    add("--deadline", type=float, default=300, help="seconds in which clients must then finish")
    add("--state", type=int, default=0, help="percentage of the limit to fill; 100 until refused")
    add("--added-mib", type=int, default=200, help="memory that a node may add")

    add = _add_part(parts, neighbours, 32, [*LOADS], security=["tls"])
    kinds = neighbours.BEHAVIOURS
    add("--behaviours", nargs="+", choices=kinds, default=kinds, help="what to run")
    add("--seconds", type=float, default=20, help="time beside each load")
    add("--against", metavar="PATH", help="the command of a build whose longer pauses are excused")

    _add_part(parts, stalled, 16, [*READERS])

    protocols = ["pages", "batches", "events", "frames", "kafka", slow.READ_ITER]
    add = _add_part(parts, slow, 60, [*READERS, slow.READ_ITER], default_ways=protocols)
    add("--against", metavar="PATH", help="the command of the build to compare with")
    add("--seconds", type=float, default=60, help="time of each measurement")

    add = _add_part(parts, soak, 500, [*WAYS], security=["tls"])
    add("--minutes", type=float, default=30, help="time of the load")
    add("--state", type=int, default=80, help="percentage of the limit to fill")
    add("--pause", type=float, default=30, help="a reader's mean seconds between two exchanges")
    add("--write-mb-per-s", type=float, default=3, help="rate at which writers begin appends")

    add = _add_part(parts, rates, 2, [*WAYS, rates.REPLICATION])
    add("--against", metavar="PATH", required=True, help="the command of the build to compare with")
    add("--seconds", type=float, default=1, help="time of a turn")
    add("--turns", type=int, default=7, help="turns of each build")

    has_part = arguments and arguments[0] in (*parts.choices, "-h", "--help")
    return parser.parse_args(arguments if has_part else ["crowd", *arguments])


async def main(options: argparse.Namespace) -> int:
    """Print the part's report, and return the number of faults."""
    # A run that is terminated also stops its nodes, and removes their data.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    count = 0
    async with aclosing(options.run(options)) as report:
        async for line, faults in report:
            print(line, *(f"    FAULT: {fault}" for fault in faults), sep="\n", flush=True)
            count += len(faults)
    return count


if __name__ == "__main__":
    logging.getLogger("cute_logger").setLevel(logging.ERROR)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 65_536), files_max))
    sys.exit(1 if asyncio.run(main(parse(sys.argv[1:]))) else 0)
