"""The load generator process for another system: `python -m benchmarks.peers.worker NAME`."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from benchmarks.peers import load
from cute_logger.commands.bench.case import Assignment
from cute_logger.commands.bench.target import Target
from cute_logger.commands.bench.worker import serve


def main() -> None:
    module = load(sys.argv[1])

    def open_target(servers: Sequence[str], job: Assignment) -> Target:
        target: Target = module.Target(servers, job.case)
        return target

    serve(open_target)


if __name__ == "__main__":
    main()
