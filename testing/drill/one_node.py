"""Reads from one specific node."""

from __future__ import annotations

import os
from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

import aiohttp
import msgspec
import xxhash

from ...client import AsyncClient
from ...client.transport.links.trust import load_ca_context, system_tls_context
from ...common.partitions import public_name
from .observations import HEADER, ServedRecords, record_digest

RESPONSE_S: Final = 8.0
READ_S: Final = 60.0
PAGE_RECORDS: Final = 5000


def http_session(timeout_s: float = RESPONSE_S) -> aiohttp.ClientSession:
    """Return a session that sends the token and trusts the CA that the command was given."""
    token, ca = os.environ.get("CUTE_TOKEN"), os.environ.get("CUTE_CA")
    trust = system_tls_context() if ca is None else load_ca_context(ca)
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, ssl=trust),
        timeout=aiohttp.ClientTimeout(total=timeout_s, sock_connect=2),
        headers={"Authorization": f"Bearer {token}"} if token else None,
    )


class NotServed(Exception):
    """The node responded to a read with an error."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status} {text}")


async def read_from_each(
    client: AsyncClient, urls: Sequence[str], stream: str, start: int = 0
) -> dict[str, ServedRecords]:
    """Return each node's copy of a partition, from `start` up to the current high watermark.

    `stream` is its stored name. Raises NotServed, and what the client's `read_page` raises.
    """
    page = await client.read_page(public_name(stream), -1, consistency="linearizable")
    first = max(start, page.log_start_offset)
    async with http_session(READ_S) as session:
        return {
            url: await _read_from(session, url, stream, first, page.high_watermark) for url in urls
        }


async def _read_from(
    session: aiohttp.ClientSession, url: str, stream: str, start: int, end: int
) -> ServedRecords:
    marks: list[bytes] = []
    value_marks: list[bytes] = []
    digest = xxhash.xxh3_128()
    headers = {"Accept": "application/msgpack"}
    while (offset := start + len(marks)) < end:
        query = {
            "offset": str(offset),
            "until": str(end),
            "limit": str(PAGE_RECORDS),
            "consistency": "linearizable",
        }
        async with session.get(
            f"{url}/v1/streams/{public_name(stream)}/records",
            params=query,
            headers=headers,
        ) as response:
            body = await response.read()
        if response.status != HTTPStatus.OK:
            raise NotServed(response.status, body.decode(errors="replace"))
        records = msgspec.msgpack.decode(body)["records"]
        if not records:
            break
        for each in records:
            digest.update(msgspec.msgpack.encode(each))
            number = each["headers"].get(HEADER)
            mark = record_digest(each["value"], each["key"], number)
            marks.append(mark)
            has_key = each["key"] is not None
            value_marks.append(record_digest(each["value"], None, number) if has_key else mark)
    return ServedRecords(start, marks, digest.digest(), value_marks)
