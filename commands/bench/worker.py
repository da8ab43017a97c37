"""A benchmark worker process: it reads one assignment from stdin and writes its results (a `Share`)
to stdout.

    stdin:  the assignment, one line of JSON    stdout:  `ready`
            the common start, seconds                    the share, one line of JSON

Workers are processes because one Python client uses one core: with dozens of readers or several
producers, it would be the bottleneck.
"""

from __future__ import annotations

import asyncio
import json
import selectors
import signal
import sys
from collections.abc import Sequence

from .case import Assignment, Kind
from .loads import OpenTarget, run_assignment
from .target import CuteTarget, Target


def open_cute(servers: Sequence[str], assignment: Assignment) -> Target:
    return CuteTarget(servers, assignment.case)


def serve(open_target: OpenTarget) -> None:
    """Read an assignment from stdin, run it, and print the results as JSON."""
    assignment = Assignment.from_dict(json.loads(sys.stdin.readline()))

    async def wait_for_start() -> float:
        print("ready", flush=True)
        return float(await asyncio.to_thread(sys.stdin.readline))

    with asyncio.Runner(
        loop_factory=_new_precise_loop if _is_paced(assignment) else None
    ) as runner:
        share = runner.run(run_assignment(assignment, open_target, wait_for_start))
    print(json.dumps(share.to_dict()), flush=True)


def _is_paced(assignment: Assignment) -> bool:
    return assignment.role == "produce" and assignment.kind in (Kind.FIXED_RATE, Kind.TAIL)


def _new_precise_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop that uses select(), since epoll rounds timeouts up to whole
    milliseconds.
    """
    return asyncio.SelectorEventLoop(selectors.SelectSelector())


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Windows sends the parent's Ctrl-C here too
    serve(open_cute)
