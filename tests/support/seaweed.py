"""SeaweedFS, a real S3 server, on loopback."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from urllib.request import Request, urlopen

from .ports import free_ports
from .urls import closing_refusals
from .waiting import until


class Seaweed:
    """A server with the bucket `bucket`. Its first key is `k`, with the secret `s`."""

    def __init__(self, folder: Path, weed: str) -> None:
        self._folder = folder
        names = [f"{a}.port{b}" for a in ("s3", "master", "volume", "filer") for b in ("", ".grpc")]
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        (data := folder / "s3").mkdir()
        words = [weed, "server", f"-dir={data}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3"]
        words += ["-master.telemetry=false", "-s3.port.iceberg=0", "-volume.max=100"]
        words += ["-master.volumeSizeLimitMB=1024", f"-s3.config={folder / 's3.json'}"]
        self._command = words + [f"-{name}={port}" for name, port in ports.items()]
        self.url = f"http://127.0.0.1:{ports['s3.port']}"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Seaweed]:
        self._start("k", "s")
        try:
            await self._until_ready()
            yield self
        finally:
            self._process.kill()
            self._process.wait()

    async def replace_key(self, key: str, secret: str) -> None:
        """Restart the server, which reads its keys only then."""
        self._process.terminate()
        await asyncio.to_thread(self._process.wait, 180)
        self._start(key, secret)
        await self._until_ready()

    def names(self, prefix: str) -> list[str]:
        """Return the first thousand names in the bucket that begin with `prefix`."""
        with urlopen(f"{self.url}/bucket?list-type=2&prefix={prefix}", timeout=30) as response:
            return re.findall("<Key>(.*?)</Key>", response.read().decode())

    def _start(self, key: str, secret: str) -> None:
        user = {"name": "cute", "credentials": [{"accessKey": key, "secretKey": secret}]}
        identities = [user | {"actions": ["Admin"]}, {"name": "anonymous", "actions": ["Admin"]}]
        (self._folder / "s3.json").write_text(json.dumps({"identities": identities}))
        with (self._folder / "weed.log").open("ab") as log:
            self._process = subprocess.Popen(
                self._command, cwd=self._folder / "s3", stdout=log, stderr=log
            )

    async def _until_ready(self) -> None:
        await until(lambda: asyncio.to_thread(self._is_ready), "the S3 server", 180)

    def _is_ready(self) -> bool:
        for path in ("bucket", "bucket/ready"):
            with (
                suppress(OSError),
                closing_refusals(),
                urlopen(Request(f"{self.url}/{path}", b"", method="PUT"), timeout=30),
            ):
                if path != "bucket":
                    return True
        return False


@asynccontextmanager
async def seaweed(folder: Path, weed: str) -> AsyncIterator[dict[str, str]]:
    """Run SeaweedFS with one bucket; yield the environment variables that point clients to it."""
    async with Seaweed(folder, weed).running() as server:
        yield {
            "AWS_ENDPOINT_URL": server.url,
            "AWS_ACCESS_KEY_ID": "k",
            "AWS_SECRET_ACCESS_KEY": "s",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
