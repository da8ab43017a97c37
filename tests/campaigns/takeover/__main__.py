"""Check that programs get the right result through every takeover.

    python -m campaigns.takeover [--minutes 30] [--seed N] [--only REGEX] [--brokers 1]
    python -m campaigns.takeover --case streams,frozen,EndTxn,nothing

A case is OWNER,FATE,MOMENT[+SKIP],EVENT[,DETAIL…]. The cases of one seed cover all pairs of the
first four. Exits with 1 if a case fails, or if a program that it needs is not installed.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random
import re
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path

from campaigns.kafka.brokers import Brokers, apache_kafka
from support.forks import forked_processes

from .cases import DETAILS, EVENTS, FATES, Case, cases_of
from .owners import OWNERS
from .play import play
from .servers import BROKER_SETTINGS, ApacheKafka, Nodes


def parse_options() -> argparse.Namespace:
    moments = {name: " ".join(owner.moments) for name, owner in OWNERS.items()}
    tables = {"owners and moments": moments, "fates": FATES, "events": EVENTS, "details": DETAILS}
    parser = argparse.ArgumentParser(
        prog="make takeover",
        description=__doc__,
        epilog="\n\n".join(
            f"{title}:" + "".join(f"\n  {name:20}{text}" for name, text in table.items())
            for title, table in tables.items()
        ),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--minutes", type=float, help="continue with the next seeds, and begin no case after this")
    add("--seed", type=int, default=random.randrange(10**6), help="the first seed; default: fresh")
    add("--only", default="", metavar="REGEX", help="select by OWNER,FATE,MOMENT,EVENT")
    add("--case", action="append", help="run this case instead; can be repeated")
    add("--brokers", type=int, choices=(1, 3), help="run on so many brokers of Apache Kafka")
    add("--list", action="store_true", help="print the seed's cases, and run nothing")
    add("--keep", action="store_true", help="keep the logs of cases that pass too")
    options = parser.parse_args()
    try:
        options.case = [Case.parse(text) for text in options.case or ()]
        options.only = re.compile(options.only)
    except (ValueError, re.error) as error:
        parser.error(str(error))
    for case in options.case:
        if options.brokers and not ApacheKafka.can_run(case, options.brokers):
            parser.error(f"{case} cannot run with --brokers {options.brokers}")
    return options


def schedule(options: argparse.Namespace, is_wanted: Callable[[Case], bool]) -> Iterator[Case]:
    """Yield the cases of the first seed, or of one seed after another until the time is over."""
    if options.minutes is None:
        yield from options.case or cases_of(options.seed, is_wanted)
        return
    deadline = time.monotonic() + options.minutes * 60
    for seed in count(options.seed):
        for case in options.case or cases_of(seed, is_wanted):
            if time.monotonic() > deadline:
                return
            yield case


async def run_case(case: Case, brokers: Brokers | None, folder: Path) -> list[str]:
    try:
        running = ApacheKafka.running(brokers) if brokers else Nodes.running(folder, case)
        async with running as servers:
            return await play(case, servers, folder)
    except Exception:
        return [traceback.format_exc()]


def run_cases(cases: Iterator[Case], options: argparse.Namespace) -> dict[Case, bool]:
    """Run and report each case; return whether each has passed every time."""
    passed: dict[Case, bool] = {}
    with ExitStack() as stack:
        stack.enter_context(forked_processes())
        brokers = None
        if options.brokers:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cute-brokers-")))
            brokers = stack.enter_context(apache_kafka(home, options.brokers, BROKER_SETTINGS))
        for case in cases:
            began, folder = time.monotonic(), Path(tempfile.mkdtemp(prefix="cute-takeover-"))
            problems = asyncio.run(run_case(case, brokers, folder))
            passed[case] = passed.get(case, True) and not problems
            heading = (
                f"{'FAILED' if problems else 'ok':6} {time.monotonic() - began:3.0f} s  {case}"
            )
            if problems or options.keep:
                problems.append(f"logs: {folder}")
            else:
                shutil.rmtree(folder)
            print(heading, *problems, sep="\n    ", flush=True)
    return passed


def main() -> int:
    options = parse_options()

    def is_wanted(case: Case) -> bool:
        can_run = not options.brokers or ApacheKafka.can_run(case, options.brokers)
        return can_run and bool(options.only.search(str(case)))

    planned = options.case or [*cases_of(options.seed, is_wanted)]
    if options.list:
        print(*planned, sep="\n")
        return 0
    if not planned:
        sys.exit("no case matches the options")
    if absent := sorted({each.owner for each in planned if not OWNERS[each.owner].is_installed}):
        sys.exit(f"Java 25 with Maven, or Go, is missing for {', '.join(absent)}; see --only")
    if not options.case:
        print(f"seed {options.seed}: {len(planned)} cases cover all pairs", flush=True)
    logging.disable(logging.ERROR)  # the campaign's own client reports each failover
    passed = run_cases(schedule(options, is_wanted), options)
    failed = [case for case in passed if not passed[case]]
    pairs = {pair for case in planned for pair in case.pairs}
    covered = {pair for case in passed for pair in case.pairs}
    print(
        f"{len(passed)} cases, {len(failed)} failed; {len(covered)} of {len(pairs)} pairs covered"
    )
    on = f" --brokers {options.brokers}" if options.brokers else ""
    for case in failed:
        print(f'make takeover BENCH="--case {case}{on}"')
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
