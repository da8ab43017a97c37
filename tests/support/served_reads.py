"""The number of reads that each node has served, from its metrics."""

from __future__ import annotations

import re
from collections import Counter

import aiohttp

from cute_logger.testing.cluster import ProcessCluster

_REQUESTS = re.compile(r"^cute_http_requests_total\{(.*)\} (\S+)$", re.MULTILINE)
_READ_LABELS = ('/records"', 'method="GET"', 'status="2xx"')


async def served_reads(cluster: ProcessCluster, token: str | None = None) -> Counter[str]:
    """Return the successful reads of records since each running node started."""
    served: Counter[str] = Counter()
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with aiohttp.ClientSession(headers=headers, raise_for_status=True) as session:
        for name in cluster.processes:
            async with session.get(f"{cluster.url(name)}/metrics", ssl=cluster.trust) as response:
                for labels, count in _REQUESTS.findall(await response.text()):
                    if all(label in labels for label in _READ_LABELS):
                        served[name] += int(float(count))
    return served
