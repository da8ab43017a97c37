"""A drill that destroys all nodes and their disks under load, and restores from the archive."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import random
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, TxAppend, TxCommit
from cute_logger.testing.cluster import ProcessCluster
from support.archives import following
from support.command import cute

LOST_S_MAX = 15.0


class Store:
    """An S3 server on loopback that can refuse requests, or leave them unanswered."""

    def __init__(self) -> None:
        from moto import server

        self._app = server.DomainDispatcherApplication(server.create_backend_app)
        self.refuses = False
        self.responds = threading.Event()
        self.responds.set()

    def __call__(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        self.responds.wait()
        if self.refuses:
            start("503 Service Unavailable", [])
            return []
        return self._app(environ, start)

    @contextmanager
    def serving(self) -> Iterator[dict[str, str]]:
        """Serve the bucket `bucket`, and yield the environment variables
        that point clients to it."""
        from werkzeug.serving import make_server

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        server = make_server("127.0.0.1", 0, self, threaded=True)
        threading.Thread(target=server.serve_forever).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            urlopen(Request(f"{url}/bucket", method="PUT")).close()
            keys = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
            yield keys | {"AWS_ENDPOINT_URL": url, "AWS_EC2_METADATA_DISABLED": "true"}
        finally:
            self.responds.set()
            server.shutdown()


async def disaster(trial: Trial, rounds: int = 1, outage_s: float = 15.0) -> None:
    """Kill three nodes and the archiver under load, erase the disks, and check the restore.

    At most the last 15 s of writes may be lost, and no transaction may be restored in part. This
    runs with a folder and with S3 as the backup location. With S3, three outages of `outage_s` come
    first: the archiver is down, then the store refuses requests, then it hangs.
    """
    for number in range(rounds):
        folder = trial.folder / f"folder-{number}"
        await _lose_all(trial, "folder", folder, str(folder / "backups"), {}, None, outage_s)
        with (store := Store()).serving() as variables:
            folder, url = trial.folder / f"s3-{number}", f"s3://bucket/cute-{number}"
            await _lose_all(trial, "S3", folder, url, variables, store, outage_s)


async def _lose_all(
    trial: Trial,
    row: str,
    folder: Path,
    url: str,
    variables: dict[str, str],
    store: Store | None,
    outage_s: float,
) -> None:
    acknowledged_at = list[float]()
    async with ProcessCluster.running(folder) as cluster, AsyncClient(cluster.urls) as log:
        variables = variables | {"CUTE_SERVER": ",".join(cluster.urls)}
        for name in ("orders", "invoices"):
            await log.create_stream(name)
        load = asyncio.create_task(_write(log, acknowledged_at))
        with ExitStack() as running:
            archiver = running.enter_context(following(url, folder / "follow.log", variables))
            async with asyncio.timeout(120):
                while (await log.cluster()).archived_at is None:
                    await asyncio.sleep(0.2)
            if store is not None:
                archiver.kill()
                await asyncio.sleep(outage_s)
                store.refuses = True
                archiver = running.enter_context(following(url, folder / "follow.log", variables))
                await asyncio.sleep(outage_s)
                store.refuses = False
                await asyncio.sleep(outage_s / 2)
                store.responds.clear()
                await asyncio.sleep(outage_s)
                store.responds.set()
            await asyncio.sleep(random.uniform(LOST_S_MAX, LOST_S_MAX + 10))
            trial.expect(archiver.poll() is None and not load.done(), f"{row}: a process gave up")
            archiver.kill()
            cluster.kill()
            lost_at = time.monotonic()
        load.cancel()
        with suppress(asyncio.CancelledError):
            await load
        for node in cluster.http:
            shutil.rmtree(cluster.data_of(node))
    print((folder / "follow.log").read_text(), end="")
    count = await _restore(trial, row, folder / "new", url, variables)
    lost_s = lost_at - acknowledged_at[count] if count < len(acknowledged_at) else 0.0
    trial.note(row, {"acknowledged": len(acknowledged_at), "restored": count, "lost, s": lost_s})
    trial.expect(lost_s <= LOST_S_MAX, f"{row}: the last {lost_s:.1f} s are lost")


async def _write(log: AsyncClient, acknowledged_at: list[float]) -> None:
    """Commit an order, its invoice and a group's offset atomically, at most 200 times a second."""
    for number in itertools.count():
        value = b"%d " % number + os.urandom(2000)
        appends = [TxAppend("orders", value), TxAppend("invoices", value)]
        await log.transact(appends, [TxCommit("billing", "orders", number)])
        acknowledged_at.append(time.monotonic())
        await asyncio.sleep(0.005)


async def _restore(
    trial: Trial, row: str, folder: Path, url: str, variables: dict[str, str]
) -> int:
    """Restore to a new node, check that its transactions are whole, and return how many it has."""
    folder.mkdir()
    node = ProcessCluster(folder, 1)
    target = ("--data", str(node.data_of("n1")), "--id=n1")
    members = f"--cluster=n1=127.0.0.1:{node.raft['n1']}"
    for words in (("verify", url), ("restore", url, *target, members)):
        done = await cute("backup", *words, **variables)
        trial.expect(done.code == 0, f"{row}: {words[0]}: {done.stdout.decode()}{done.stderr}")
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as log:
            orders = [each.value async for each in log.read_iter("orders")]
            invoices = [each.value async for each in log.read_iter("invoices")]
            offset = await log.committed_offset("billing", "orders")
    finally:
        node.stop()
    numbers = [int(value.partition(b" ")[0]) for value in orders]
    trial.expect(numbers == [*range(len(orders))], f"{row}: orders are missing or duplicated")
    trial.expect(invoices == orders and offset == numbers[-1], f"{row}: a transaction is torn")
    return len(orders)
