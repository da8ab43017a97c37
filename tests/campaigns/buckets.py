"""The archiver against SeaweedFS behind a faulty proxy, under appends.

It must end only for a rejected key or SIGTERM, and leave no gap. A restore must then have every
acknowledged record. All time limits have their real values.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import ssl
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from math import inf
from pathlib import Path

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.archives import following
from support.bucket_proxy import BucketProxy, Refusal, Stall
from support.certificates import certified, files_of
from support.command import cute
from support.processes import PATIENT
from support.seaweed import Seaweed
from support.waiting import until

URL = "s3://bucket/cute"
OUTAGE_S = 45
"""Longer than the time after which a rejected key ends the archiver."""
STEP_S = 400


class Campaign:
    def __init__(
        self, folder: Path, log: AsyncClient, proxy: BucketProxy, server: Seaweed, stack: ExitStack
    ) -> None:
        self.folder = folder
        self.log = log
        self.proxy = proxy
        self.server = server
        self.stack = stack
        self.messages = folder / "follow.log"
        self.acknowledged = dict[int, bytes]()
        self.random = random.Random(0)
        self.is_appending = True
        self.start_archiver()

    def start_archiver(self) -> None:
        process = following(URL, self.messages, self.proxy.variables, "--every=2s")
        self.archiver = self.stack.enter_context(process)

    async def append(self, size: int) -> None:
        value = self.random.randbytes(size)
        receipt = await self.log.produce("orders", value, create=True)
        self.acknowledged[receipt.first_offset] = value

    async def keep_appending(self) -> None:
        while self.is_appending:
            await self.append(100)
            await asyncio.sleep(0.2)

    async def append_burst(self, mib: int) -> None:
        await asyncio.gather(*(self.append(512 << 10) for _ in range(2 * mib)))

    async def until_archived(self) -> None:
        index = (await self.log.read_log_page("none", consistency="linearizable")).index

        async def is_archived() -> bool:
            assert self.archiver.poll() is None, "the archiver has ended"
            await asyncio.sleep(1)
            names = await asyncio.to_thread(self.server.names, "cute/archive/")
            return any(int(name.split(".")[1]) >= index for name in names)

        await until(is_archived, f"entry {index} in the archive", STEP_S)

    async def expect_exit(self, code: int, message: str, deadline_s: float = STEP_S) -> None:
        assert await asyncio.to_thread(self.archiver.wait, deadline_s) == code
        assert message in self.messages.read_text().splitlines()[-1]

    async def unanswered_uploads(self) -> None:
        self.proxy.inject("^PUT", Stall.HEADERS, 1)
        self.proxy.inject("^PUT", Stall.RESPONSE, 1)
        await self.append(100)

    async def stalled_body(self) -> None:
        self.proxy.inject(r"(?is)^PUT.*content-length: \d{7}", Stall.BODY, 1)
        await self.append_burst(12)

    async def stalled_download_after_sigterm(self) -> None:
        stall = self.proxy.inject("^PUT", Stall.HEADERS)
        await until(lambda: stall.hits)
        self.archiver.terminate()
        await self.expect_exit(1, "without progress", 30)
        self.proxy.faults.clear()
        self.proxy.inject("^GET /bucket/cute/archive/", Stall.DOWNLOAD, 1)
        self.start_archiver()

    async def outages(self) -> None:
        for action in (Refusal(502, "BadGateway"), Refusal(503, "SlowDown"), Stall.HEADERS):
            outage = self.proxy.inject("", action)
            await asyncio.sleep(OUTAGE_S)
            outage.times = 0

    async def key_stored_before_the_old_is_revoked(self) -> None:
        self.proxy.variables["AWS_ACCESS_KEY_ID"] = "second"
        await self.server.replace_key("second", "s")
        await self.expect_exit(1, "the key is unknown")
        self.start_archiver()

    async def key_revoked_before_the_new_is_stored(self) -> None:
        await self.server.replace_key("second", "new secret")
        await self.expect_exit(1, "the signature is wrong")
        self.start_archiver()
        self.proxy.variables["AWS_SECRET_ACCESS_KEY"] = "new secret"
        await self.expect_exit(1, "the signature is wrong")
        self.start_archiver()

    async def link_of_1_mbit(self) -> None:
        self.proxy.bytes_per_s = 125_000
        await self.append_burst(8)

    async def link_of_256_kbit(self) -> None:
        self.proxy.bytes_per_s = 32_000
        await self.append_burst(2)

    async def run_faults(self, skipped: list[str]) -> None:
        appending = asyncio.create_task(self.keep_appending())
        await self.until_archived()
        for step in (
            self.unanswered_uploads,
            self.stalled_body,
            self.stalled_download_after_sigterm,
            self.outages,
            self.key_stored_before_the_old_is_revoked,
            self.key_revoked_before_the_new_is_stored,
            self.link_of_1_mbit,
            self.link_of_256_kbit,
        ):
            if step.__name__ in skipped:
                continue
            began = time.monotonic()
            await step()
            await self.until_archived()
            await until(lambda: all(fault.hits for fault in self.proxy.faults), "every fault")
            self.proxy.bytes_per_s = inf
            print(f"{step.__name__}: archived after {time.monotonic() - began:.0f} s", flush=True)
        self.is_appending = False
        await appending
        await self.until_archived()
        self.archiver.terminate()
        await self.expect_exit(0, "")
        assert "gap" not in self.messages.read_text()
        assert self.messages.read_text().count("took backup") == 1

    async def check_restore(self) -> None:
        (self.folder / "restored").mkdir()
        node = ProcessCluster(self.folder / "restored", 1)
        member = ("--id=n1", f"--cluster=n1=127.0.0.1:{node.raft['n1']}")
        for words in (("verify", URL), ("restore", URL, f"--data={node.data_of('n1')}", *member)):
            stall = self.proxy.inject("^GET /bucket/cute/archive/", Stall.DOWNLOAD, 2)
            done = await cute("backup", *words, **self.proxy.variables)
            assert (done.code, stall.hits) == (0, 2), done
        node.start()
        try:
            await node.leader()
            async with AsyncClient(node.urls) as log:
                restored = {record.offset: record.value async for record in log.read_iter("orders")}
        finally:
            node.stop()
        assert restored == self.acknowledged
        print(f"the restore has all {len(restored)} acknowledged records")


async def run(
    folder: Path, weed: str, variables: dict[str, str], skipped: list[str], *, has_tls: bool
) -> None:
    context = None
    if has_tls:
        certified(folder / "tls", "s3", host="127.0.0.1")
        files = files_of(folder / "tls", "s3")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.cert, files.key)
        variables["AWS_CA_BUNDLE"] = str(folder / "tls/ca.pem")
    async with (
        Seaweed(folder, weed).running() as server,
        BucketProxy(server.url).serving(context) as proxy,
        ProcessCluster.running(folder / "cluster", *PATIENT) as cluster,
        AsyncClient(cluster.urls, timeout=STEP_S) as log,
    ):
        proxy.variables |= variables | {"CUTE_SERVER": ",".join(cluster.urls)}
        with ExitStack() as stack:
            campaign = Campaign(folder, log, proxy, server, stack)
            try:
                await campaign.run_faults(skipped)
            finally:
                print(campaign.messages.read_text(), end="", flush=True)
            await campaign.check_restore()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weed", default="weed", help="the program of SeaweedFS")
    parser.add_argument("--tls", action="store_true", help="uploads are then sent in chunks")
    parser.add_argument(
        "--packages", help="a folder from `pip install --target`, such as with an older s3fs"
    )
    parser.add_argument("--skip", nargs="+", default=[], help="steps, such as link_of_1_mbit")
    options = parser.parse_args()
    variables = {"PYTHONPATH": options.packages} if options.packages else {}
    show_version = "import s3fs; print('s3fs', s3fs.__version__)"
    subprocess.run([sys.executable, "-c", show_version], env=variables, check=True)
    with tempfile.TemporaryDirectory(prefix="cute-buckets-") as folder:
        asyncio.run(run(Path(folder), options.weed, variables, options.skip, has_tls=options.tls))


if __name__ == "__main__":
    main()
