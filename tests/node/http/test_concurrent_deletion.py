"""A write's response is right even if its stream is deleted before its handler continues."""

from __future__ import annotations

import pytest

from cute_logger.replication.state.commands import DeleteStream

pytestmark = pytest.mark.slow

ORDERS = "/v1/streams/orders"


def delete_after_next_command(node, monkeypatch: pytest.MonkeyPatch, stream: str) -> None:
    writes = node.replica.writes
    call = writes.call

    async def call_and_delete(*arguments, **options):
        monkeypatch.setattr(writes, "call", call)
        try:
            return await call(*arguments, **options)
        finally:
            await call(DeleteStream(stream, 0), 60)

    monkeypatch.setattr(writes, "call", call_and_delete)


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("PUT", ORDERS, {"config": {"retention.ms": 60_000}}, 201),
        ("PUT", ORDERS, {"partitions": 2}, 201),
        ("PATCH", ORDERS, {"config": {"retention.ms": 60_000}}, 200),
        ("POST", f"{ORDERS}/trim", {"before": 1}, 200),
        ("PUT", f"{ORDERS}/indexes/user", {"kind": "btree", "on": "key"}, 201),
        ("PUT", "/v1/groups/mail/streams/orders/offset", {"offset": 1}, 200),
    ],
)
async def test_write_succeeds(node, monkeypatch, method, path, body, status) -> None:
    await node.create("orders")
    await node.append("orders", "a")
    delete_after_next_command(node, monkeypatch, "orders")
    await node.call(method, path, status=status, json=body)
