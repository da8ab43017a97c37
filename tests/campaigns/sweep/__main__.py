"""Change one line of the source at a time, and list the changes that no test notices."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path

import pytest

from campaigns.sweep.mutants import Mutant, mutants_of
from campaigns.sweep.trials import Trials

PYTEST_OPTIONS = (
    "--quiet",
    "--quiet",
    "--real",  # the mutants exist only in this interpreter and its forks
    "--capture=no",
    "--tb=native",
    "--assert=plain",
    "--disable-plugin-autoload",
    "--override-ini=timeout=0",  # the sweep sets its own limits
    "-pno:cacheprovider",
    "-p_hypothesis_pytestplugin",
    "-pcute_logger.testing.plugin",
    "-ppytest_asyncio.plugin",
    "-ppytest_timeout",
    "-psupport.simulation.plugin",
)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("make sweep", description=__doc__)
    parser.add_argument("paths", nargs="+", type=Path, help="source files or folders")
    parser.add_argument(
        "--tests", nargs="+", help="files, folders or IDs of tests; by default tests/PATH"
    )
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="selects tests, as in pytest")
    parser.add_argument("--results", type=Path, help="file for the results; by default a new one")
    parser.add_argument(
        "--survivors",
        type=Path,
        metavar="RESULTS",
        help="skip the mutants that were noticed in these results of an earlier run",
    )
    parser.add_argument(
        "--wait",
        type=float,
        default=60,
        metavar="SECONDS",
        help="extra wall time after which a test counts as hung; by default 60",
    )
    options = parser.parse_args()
    for path in filter(None, [*options.paths, options.survivors]):
        if not path.exists():
            parser.error(f"{path} does not exist")
    return options


def find_mutants(paths: list[Path]) -> list[Mutant]:
    files = [file for path in paths for file in (path.rglob("*.py") if path.is_dir() else [path])]
    return [mutant for file in sorted(set(files)) for mutant in mutants_of(file.resolve())]


def noticed_rows(results: Path) -> dict[str, str]:
    """Return the lines of a file of results whose mutant was noticed, by the mutant's name."""
    rows = {line: json.loads(line) for line in results.read_text().splitlines()}
    return {row["mutant"]: line for line, row in rows.items() if row["test"]}


def main() -> int:
    options = parse_options()
    mutants = find_mutants(options.paths)
    earlier = noticed_rows(options.survivors) if options.survivors else {}
    kept = [earlier[mutant.name] for mutant in mutants if mutant.name in earlier]
    remaining = [mutant for mutant in mutants if mutant.name not in earlier]
    tests = options.tests or [str("tests" / path) for path in options.paths]
    results = options.results or Path(tempfile.gettempdir(), f"sweep-{time.time_ns()}.jsonl")
    with results.open("w") as file:
        file.writelines(f"{line}\n" for line in kept)
        file.flush()
        trials = Trials(remaining, file, options.wait)
        status = pytest.main([*PYTEST_OPTIONS, "-k", options.k, *tests], plugins=[trials])
    if status == pytest.ExitCode.OK:
        noticed = len(kept) + trials.noticed
        print(f"{noticed} of {len(mutants)} mutants were noticed; the results are in {results}")
    return status


if __name__ == "__main__":
    sys.exit(main())
