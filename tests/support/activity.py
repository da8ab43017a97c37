"""Single requests in each protocol, and the traces that they leave at in-process nodes."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from .waiting import until
from .write_routes import Encoded, Sender

ROOT = "root-token-" + "x" * 32
with_tokens = pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True, ids=[""])


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def use_root_token(nodes: list[Any]) -> None:
    for node in nodes:
        node.http.headers.update(bearer(ROOT))


async def create_token(nodes: list[Any], name: str, role: str, *streams: str) -> str:
    """Create a token at the first node, and wait until all have applied that and all before it."""
    body = {"name": name, "role": role, "streams": streams, "groups": ["*"]}
    created = await nodes[0].call("POST", "/v1/tokens", status=200, json=body)
    index = nodes[0].replica.status.applied_index
    await until(lambda: all(node.replica.status.applied_index >= index for node in nodes))
    return created["token"]


async def send(node: Any, request: Encoded) -> int:
    """Send a request on a new connection; return its HTTP status or Kafka's error code."""
    with closing(Sender(node.config.http)) as sender:
        await sender.send(request)
        return await sender.status(request)


def refusals_in(metrics: str) -> Counter[tuple[str, str]]:
    """Return `cute_stream_refusals_total` by stream and code."""
    lines = [line for line in metrics.splitlines() if line.startswith("cute_stream_refusals")]
    return Counter(
        {
            (sample.labels["stream"], sample.labels["code"]): int(sample.value)
            for family in text_string_to_metric_families("\n".join(lines))
            for sample in family.samples
        }
    )


async def refusals(*nodes: Any, token: str = ROOT) -> Counter[tuple[str, str]]:
    """Return the sums of the nodes' refusals, as a scrape with `token` shows them."""
    total = Counter[tuple[str, str]]()
    for node in nodes:
        async with node.http.get(node.url("/metrics"), headers=bearer(token)) as response:
            assert response.status == 200
            total += refusals_in(await response.text())
    return total


def logged(caplog: pytest.LogCaptureFixture, event: str) -> list[Any]:
    return [record for record in caplog.records if record.msg == event]
