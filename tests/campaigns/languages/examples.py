"""Run the JavaScript and Go examples through faults, with TLS and a token, and check their output.

python -m campaigns.languages.examples [--rounds 1] [--only go]
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from cute_logger.client import AsyncClient, LeaseLost
from cute_logger.testing.cluster import ProcessCluster
from support.waiting import DEADLINE_S, until

from .rare_responses import check_rare_responses

EXAMPLES: Final = Path(__file__).parents[3] / "examples"
JAVASCRIPT: Final = ("node", str(EXAMPLES / "javascript/client.mjs"))
CONSUME: Final = ("consume", "billing", "orders", "invoices")


class Pipeline:
    """Processes of one example: a writer and a tail of `orders`, and two copies of its consumer."""

    def __init__(
        self, program: Sequence[str], nodes: ProcessCluster, log: AsyncClient, token: str
    ) -> None:
        self.nodes = nodes
        self.log = log
        self.orders: list[str] = []
        self._program = program
        self._variables = nodes.variables | {
            "CUTE_SERVER": ",".join(nodes.urls),
            "CUTE_TOKEN": token,
        }
        self._processes: list[subprocess.Popen[bytes]] = []
        self.tail = self.start("tail", "orders")
        self.consumers = [self.start(*CONSUME), self.start(*CONSUME)]

    def start(self, command: str, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.nodes.folder / f"{command}.out").open("w") as output:
            process = subprocess.Popen(
                [*self._program, command, *arguments],
                env=os.environ | self._variables,
                stdout=output,
            )
        self._processes.append(process)
        return process

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

    def printed_by(self, command: str) -> list[str]:
        return (self.nodes.folder / f"{command}.out").read_text().splitlines()

    async def append(self, number: int) -> None:
        """Append an order, or repeat its append; the program must read it back at its offset."""
        value = f"pêche {number}"
        process = self.start("append", "orders", f"order-{number}", value)
        await until(lambda: process.poll() is not None, "the end of an append")
        assert (process.returncode, self.printed_by("append")) == (0, [f"{number} {value}"])
        if number == len(self.orders):
            self.orders.append(value)

    async def survive(self, fault: Callable[[Pipeline], Awaitable[None]]) -> None:
        """Append throughout a fault, and then check all outputs."""
        async with asyncio.TaskGroup() as tasks:
            injection = tasks.create_task(fault(self))
            while not injection.done():
                await self.append(len(self.orders))
                await asyncio.sleep(0.1)
        await self.append(0)
        await self.wait_for_invoices(len(self.orders))
        assert await self.values("orders") == self.orders
        assert await self.values("invoices") == [f"invoice for {order}" for order in self.orders]
        await until(lambda: len(self.printed_by("tail")) >= len(self.orders), "the tail's output")
        assert self.printed_by("tail") == [f"{at} {order}" for at, order in enumerate(self.orders)]

    async def progress(self) -> None:
        """Wait until an order whose append begins after this call has its invoice."""
        await self.wait_for_invoices(len(self.orders) + 2)

    async def wait_for_invoices(self, count: int) -> None:
        async def has_enough() -> bool:
            assert all(process.poll() is None for process in [self.tail, *self.consumers])
            await asyncio.sleep(0.1)
            return len(await self.values("invoices")) >= count

        await until(has_enough, f"{count} invoices")

    async def values(self, stream: str) -> list[str]:
        records = self.log.read_iter(stream, consistency="linearizable")
        return [record.value.decode() async for record in records]


@asynccontextmanager
async def running(program: Sequence[str], folder: Path) -> AsyncIterator[Pipeline]:
    """Yield an example's processes on a new cluster, once they have processed an order."""
    async with (
        ProcessCluster.running(folder, tls=True, root_token="root-token") as nodes,
        AsyncClient(
            nodes.urls, token="root-token", ca=nodes.variables["CUTE_CA"], timeout=DEADLINE_S
        ) as log,
    ):
        streams = ["orders", "invoices"]
        for stream in streams:
            await log.create_stream(stream)
        token = await log.create_token("shop", "write", streams=streams, groups=["billing"])
        pipeline = Pipeline(program, nodes, log, token)
        try:
            await pipeline.append(0)
            await pipeline.wait_for_invoices(1)
            yield pipeline
        finally:
            pipeline.close()


async def kill_leader(pipeline: Pipeline) -> None:
    leader = await pipeline.nodes.leader()
    pipeline.nodes.kill(leader)
    await pipeline.progress()
    pipeline.nodes.start(leader)


async def freeze_each_node(pipeline: Pipeline) -> None:
    for node in pipeline.nodes.http:
        await pipeline.nodes.leader()
        pipeline.nodes.signal(signal.SIGSTOP, node)
        await pipeline.progress()
        pipeline.nodes.signal(signal.SIGCONT, node)


async def freeze_each_consumer(pipeline: Pipeline) -> None:
    """The lease's holder wakes after the other copy has taken over."""
    for consumer in pipeline.consumers:
        consumer.send_signal(signal.SIGSTOP)
        await pipeline.progress()
        consumer.send_signal(signal.SIGCONT)


async def kill_consumers(pipeline: Pipeline) -> None:
    await pipeline.progress()
    for consumer in pipeline.consumers:
        consumer.kill()
    pipeline.consumers = [pipeline.start(*CONSUME), pipeline.start(*CONSUME)]
    await pipeline.progress()


async def rebuild(pipeline: Pipeline) -> None:
    """Rewind the group and recreate the output, while the consumers are frozen in mid-page."""

    async def rewind() -> bool:
        try:
            await pipeline.log.commit_offset("billing", "orders", 0)
        except LeaseLost:
            await asyncio.sleep(0.5)
            return False
        return True

    for consumer in pipeline.consumers:
        consumer.send_signal(signal.SIGSTOP)
    await until(rewind, "the end of the lease")
    await pipeline.log.delete_stream("invoices")
    await pipeline.log.create_stream("invoices")
    for consumer in pipeline.consumers:
        consumer.send_signal(signal.SIGCONT)
    await pipeline.progress()


FAULTS: Final = (
    kill_leader,
    freeze_each_node,
    freeze_each_consumer,
    kill_consumers,
    rebuild,
    rebuild,
)
"""The second rebuild reads the same pages as the first, so it would repeat a badly chosen key."""


async def campaign(language: str, program: Sequence[str], folder: Path, rounds: int) -> None:
    await check_rare_responses(program, folder / "rare")
    async with running(program, folder) as pipeline:
        for fault in FAULTS * rounds:
            await pipeline.survive(fault)
            print(f"{language}, {fault.__name__}: {len(pipeline.orders)} exact outputs", flush=True)


def build_go(folder: str) -> list[str]:
    binary = f"{folder}/client"
    subprocess.run(["go", "build", "-o", binary, EXAMPLES / "go/client.go"], check=True)
    return [binary]


def main() -> None:
    languages = ("javascript", "go")
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1, help="repetitions of all faults")
    parser.add_argument("--only", nargs="+", choices=languages, default=languages)
    options = parser.parse_args()
    for language in options.only:
        with tempfile.TemporaryDirectory() as folder:
            program = build_go(folder) if language == "go" else JAVASCRIPT
            asyncio.run(campaign(language, program, Path(folder), options.rounds))


if __name__ == "__main__":
    main()
