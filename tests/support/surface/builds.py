"""A build's public surface, collected from its code and from a running node."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path

from cute_logger.testing.cluster import ProcessCluster, Site
from tools.reference.modules import PUBLIC_MODULES

from ..processes import prepare_to_grow
from .http_facts import http_facts

_OF_CODE = Path(__file__).with_name("code_facts.py")


def facts_of(folder: Path, prefix: tuple[str, ...] = ()) -> dict[str, str]:
    """Return the public surface of the build that the command prefix runs, or of this one.

    The result maps each subject, such as a function or route, to its description. A node is started
    with its data in `folder`.
    """
    told = subprocess.run(
        [*prefix, sys.executable, _OF_CODE, *PUBLIC_MODULES],
        stdout=subprocess.PIPE,
        check=True,
    )
    cluster = ProcessCluster(folder, 2, sites={"n1": Site("127.0.0.1", folder, prefix)})
    cluster.initial_members = ["n1"]
    cluster.start("n1")
    try:
        asyncio.run(prepare_to_grow(cluster))
        answers = dict(http_facts(cluster.url("n1"), f"127.0.0.1:{cluster.raft['n2']}"))
    finally:
        cluster.stop()
    return {subject: str(each) for subject, each in (json.loads(told.stdout) | answers).items()}
