"""A writer and a reader that speak plain HTTP to any node, as programs in other languages do."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import suppress
from typing import Final

from aiohttp import ClientError, ClientSession, ClientTimeout

from cute_logger.node.http.bodies import JSON, TEXT
from cute_logger.node.http.relay.messages import APPEND_BYTES_MAX

from .ledger import EVENTS, Ledger, Reader

TIMEOUT: Final = ClientTimeout(sock_connect=1, sock_read=5)
RETRY_S: Final = 0.2


def _session(ledger: Ledger) -> ClientSession:
    headers = {"Authorization": f"Bearer {ledger.token}"} if ledger.token else None
    return ClientSession(timeout=TIMEOUT, headers=headers)


def _records_url(ledger: Ledger) -> str:
    return f"{random.choice(ledger.urls)}/v1/streams/{EVENTS}/records"


def _random_body(value: bytes) -> tuple[str, bytes]:
    """Return a media type and a body. A follower forwards a padded one, and relays the others."""
    records = json.dumps({"records": [{"value": value.decode()}]}).encode()
    padded = records + b" " * APPEND_BYTES_MAX
    return random.choice(((TEXT, value), (JSON, records), (JSON, padded)))


async def post(ledger: Ledger) -> None:
    """Append with and without an Idempotency-Key; check that reads on any node see the writes."""
    async with _session(ledger) as http:
        async for _ in ledger.append_slots():
            value, end = ledger.new_value(), ledger.end
            key = random.choice(({}, {"Idempotency-Key": value.decode()}))
            kind, body = _random_body(value)
            headers, is_refused = {"Content-Type": kind, **key}, True
            for _ in range(10 if key else 1):
                try:
                    async with http.post(_records_url(ledger), data=body, headers=headers) as got:
                        response = await got.json()
                except ClientError, TimeoutError:
                    is_refused = False
                else:
                    is_refused &= response.get("side_effect") == "none"
                    if got.ok:
                        ledger.record_receipt(response["first_offset"], value, end)
                        await _read(
                            ledger, http, {"after": response["index"]}, response["last_offset"]
                        )
                        break
                    is_explained = response["retryable"] or response["side_effect"] == "maybe"
                    assert is_explained or ledger.is_replaced, response
                await asyncio.sleep(RETRY_S)
            if is_refused:
                ledger.record_refusal(value)
            await _read(ledger, http, {"consistency": "linearizable"}, ledger.end - 1)


async def _read(ledger: Ledger, http: ClientSession, query: dict[str, str], offset: int) -> None:
    """Check that a read with `query`, if it succeeds, has a high watermark above `offset`."""
    with suppress(ClientError, TimeoutError):
        async with http.get(_records_url(ledger), params={**query, "offset": -3}) as got:
            page = await got.json()
        if got.ok and not ledger.may_be_replaced:
            assert page["high_watermark"] > offset, f"a read with {query} lacks offset {offset}"
            for record in page["records"]:
                ledger.record_offset(record["offset"], record["value"].encode())


class Browser(Reader):
    """A subscriber to server-sent events that resumes with Last-Event-ID."""

    copies = 1

    async def run(self) -> None:
        async with _session(self._ledger) as http:
            while True:
                with suppress(ClientError, TimeoutError):
                    await self._listen(http)
                await asyncio.sleep(RETRY_S)

    async def _listen(self, http: ClientSession) -> None:
        headers = {"Accept": "text/event-stream"}
        if self.next_offset:
            headers["Last-Event-ID"] = str(self.next_offset - 1)
        async with http.get(_records_url(self._ledger), headers=headers) as events:
            kind = b""
            async for line in events.content:
                name, _, text = line.partition(b":")
                if name == b"event":
                    kind = text.strip()
                elif name == b"data" and kind == b"record":
                    record = json.loads(text)
                    self.record_delivery(
                        record["offset"], record["value"].encode(), self.next_offset
                    )
