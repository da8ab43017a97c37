"""The components of one process of a simulated node."""

from __future__ import annotations

from cute_logger.replication.api.groups import Groups
from cute_logger.replication.api.jobs import Jobs
from cute_logger.replication.api.reads import Reads
from cute_logger.replication.api.writes import Writes
from cute_logger.replication.config import Limits
from cute_logger.replication.engine.engine import Engine
from cute_logger.replication.engine.recovery.startup import Recovered

from .event_loop import SimLoop
from .runtime import SimRuntime


class Process:
    """One process of a simulated node: its engine, event loop, and the APIs that clients call."""

    def __init__(
        self, recovered: Recovered, runtime: SimRuntime, engine: Engine, limits: Limits
    ) -> None:
        self.recovered = recovered
        self.runtime = runtime
        self.engine = engine
        self.core = engine.core
        self.loop = SimLoop(runtime)
        self.is_stopping = False
        self.reads = Reads()
        self.writes = Writes(limits, self.reads)
        groups = Groups(self.writes, self.reads)
        self.jobs = Jobs(self.writes, self.reads, groups)
        self.reads.attach(engine)
        self.writes.attach(engine)
        groups.attach(engine)
        self.jobs.attach(engine)

    def close(self) -> None:
        """Close the event loop and the secondary indexes; no coroutine gets a result."""
        self.loop.kill()
        self.recovered.index_files.close()
