"""Send thousands of valid and invalid requests, generated from docs/openapi.json, to a real
cluster. Every response must match the document, for every kind of caller.

    python -m campaigns.contract [--examples 300] [--as admin]
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, Final, get_args

import schemathesis

from cute_logger.client import AsyncClient
from cute_logger.replication.state.tokens import Role
from cute_logger.testing.cluster import ProcessCluster

TESTS: Final = Path(__file__).parents[1]
DOCUMENT: Final = TESTS.parent / "docs" / "openapi.json"
CHECKS: Final = (
    "status_code_conformance",
    "content_type_conformance",
    "response_schema_conformance",
    "response_headers_conformance",
)
CALLERS: Final = ("open", *get_args(Role), "stranger")
"""The ways to authenticate: `open` is a cluster that needs no token; all others need one.

A role's name means a token with that role, and `stranger` means no token.
"""
KNOWN: Final = {"stream": "orders", "group": "billing", "index": "by-user", "member": "n9"}


@schemathesis.hook
def map_path_parameters(_context: Any, given: dict[str, Any] | None) -> dict[str, Any] | None:
    """Replace most generated names with fixed ones, so that requests hit the same resources."""
    for name, known in KNOWN.items():
        if given and name in given and len(str(given[name])) % 4:
            given[name] = known
    return given


@schemathesis.hook
def map_query(_context: Any, given: dict[str, Any] | None) -> dict[str, Any] | None:
    """Drop `wait_ms`, so that no request waits for records that never arrive."""
    return given and {name: value for name, value in given.items() if name != "wait_ms"}


@schemathesis.hook
def map_headers(_context: Any, given: dict[str, Any] | None) -> dict[str, Any] | None:
    """Drop `Cute-Cluster`: with a wrong cluster id, every request gets the same response."""
    return given and {name: value for name, value in given.items() if name != "Cute-Cluster"}


async def ask(caller: str, examples: int, folder: Path) -> int:
    """Run schemathesis against a new cluster as `caller`; return 0 if it found no problem."""
    root_token = None if caller == "open" else "root-token"
    async with ProcessCluster.running(folder / "data", root_token=root_token) as nodes:
        headers: tuple[str, ...] = ()
        if caller in get_args(Role):
            async with AsyncClient(nodes.urls, token="root-token") as log:
                token = await log.create_token("contract", caller)
            headers = ("--header", f"Authorization: Bearer {token}")
        process = await asyncio.create_subprocess_exec(
            *(Path(sys.executable).with_name("schemathesis"), "run", DOCUMENT, *headers),
            *("--url", nodes.urls[0], "--phases", "coverage,fuzzing"),
            *("--max-examples", str(examples), "--checks", ",".join(CHECKS)),
            *("--request-timeout", "30", "--warnings", "off", "--continue-on-failure"),
            cwd=folder,
            env=os.environ | {"PYTHONPATH": str(TESTS), "SCHEMATHESIS_HOOKS": "campaigns.contract"},
        )
        failed = await process.wait()
    # What no handler expected is answered by a problem that the document has, too.
    for log in (folder / "data").glob("*/node.log"):
        for line in log.read_text(errors="replace").splitlines():
            if "request failed" in line:
                print(line)
                failed = 1
    return failed


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--examples", type=int, default=300, help="of each operation")
    parser.add_argument("--as", dest="callers", action="append", choices=CALLERS)
    options = parser.parse_args()
    failed = 0
    for caller in options.callers or CALLERS:
        print(f"\n== {caller}", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            failed |= await ask(caller, options.examples, Path(folder))
    return failed


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
