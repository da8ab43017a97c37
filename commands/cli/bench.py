"""The released name of `commands/bench/`."""

import sys

from ..bench import case, histogram, loads, results, runner, target, worker

for _module in (case, histogram, loads, results, runner, target, worker):
    sys.modules[f"cute_logger.node.cli.bench.{_module.__name__.rpartition('.')[2]}"] = _module
