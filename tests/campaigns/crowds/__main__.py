"""Crowds of clients at nodes whose memory limit a watchdog enforces. Linux only; needs `ss`."""

from __future__ import annotations

import argparse
import asyncio
import logging
import resource
import sys
from collections.abc import Sequence
from types import ModuleType

from . import crowd
from .behaviours import BEHAVIOURS, WAYS


def _add_part(
    parts: argparse._SubParsersAction,
    module: ModuleType,
    *,
    clients: int,
    ways: Sequence[str],
    default_ways: Sequence[str],
    security: Sequence[str] = ("plain", "tls"),
) -> argparse.ArgumentParser:
    """Add a part with the options that all have."""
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
    part.add_argument("--ways", nargs="+", choices=ways, default=default_ways, help="what to run")
    part.add_argument(
        "--security", nargs="+", choices=["plain", "tls"], default=security, help="what to run"
    )
    return part


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="crowds", description=__doc__)
    parts = parser.add_subparsers(title="parts", required=True)

    part = _add_part(
        parts, crowd, clients=500, ways=[crowd.MIXED, *WAYS], default_ways=[crowd.MIXED]
    )
    add = part.add_argument
    add("--behaviours", nargs="+", choices=BEHAVIOURS, default=BEHAVIOURS, help="what to run")
    add(
        "--seconds", type=float, default=20, help="time for which clients are slow, stalled or gone"
    )
    add("--deadline", type=float, default=300, help="seconds in which the others must then finish")
    add("--state", type=int, default=0, help="percentage of the limit to fill; 100 until refused")
    add("--added-mib", type=int, default=200, help="memory that a node may add")

    has_part = arguments and arguments[0] in (*parts.choices, "-h", "--help")
    return parser.parse_args(arguments if has_part else ["crowd", *arguments])


async def main(options: argparse.Namespace) -> int:
    """Print the part's report, and return the number of faults."""
    count = 0
    async for line, faults in options.run(options):
        print(line, *(f"    FAULT: {fault}" for fault in faults), sep="\n", flush=True)
        count += len(faults)
    return count


if __name__ == "__main__":
    logging.getLogger("cute_logger").setLevel(logging.ERROR)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 65_536), files_max))
    sys.exit(1 if asyncio.run(main(parse(sys.argv[1:]))) else 0)
