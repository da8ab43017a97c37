"""The manual's settings for syslog-ng deliver every line, even after malformed ones."""

from __future__ import annotations

import asyncio
from functools import partial

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.shippers import SYSLOG_NG, shipping, syslog_line, syslog_ng
from support.skips import needs_programs

ROOT = "the-root-token"


@needs_programs(SYSLOG_NG[0] if SYSLOG_NG else "syslog-ng")
async def test_lines_arrive_after_odd_ones_and_a_restart(tmp_path) -> None:
    odd = [
        syslog_line(b'the "disk" failed', severity=3),
        syslog_line(b"link is up", "1970-01-01T00:00:12Z"),
        syslog_line(b"caf\xe9 \x1b[0m"),
        syslog_line(b"x" * 3000),
    ]
    later = [f"later {number}" for number in range(3000)]
    async with (
        ProcessCluster.running(tmp_path / "nodes", count=1, root_token=ROOT) as cluster,
        AsyncClient(cluster.urls, token=ROOT, timeout=60) as log,
        asyncio.timeout(120),
    ):
        await log.create_stream("logs", {"max.message.bytes": 2000})
        token = await log.create_token("shipper", "write", streams=["logs"], groups=["*"])
        with shipping(partial(syslog_ng, tmp_path, cluster.urls[0]), token) as (devices, _):
            devices.sendall(b"".join(odd))
            while (await log.stream("logs")).high_watermark < len(odd):
                await asyncio.sleep(0.05)
            cluster.kill("n1")
            lines = b"".join(syslog_line(each.encode()) for each in later)
            sending = asyncio.create_task(asyncio.to_thread(devices.sendall, lines))
            cluster.start("n1")
            await sending
            found = []
            async for record in log.tail("logs", 0):
                found.append(record.json())
                if found[-1]["message"] == later[-1]:
                    break
    error, redated, recoded, cut, *rest = found
    assert error == {
        "time": "2026-01-31T12:00:00.123000Z",
        "level": "ERROR",
        "severity": "3",
        "service": "shop",
        "message": 'the "disk" failed',
        "host": "web-1",
    }
    assert (redated["redated"], recoded["message"][:3], cut["cut"]) == (True, "caf", True)
    # The kill may have lost the response to the odd lines.
    assert [each["message"] for each in rest if each["message"].startswith("later")] == later
