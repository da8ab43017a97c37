"""The response of `GET /v1/clients`, which nodes and `cute clients` share."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

CLIENTS_PATH: Final = "/v1/clients"


class ClientUse(msgspec.Struct, gc=False):
    """One client's use of one stream."""

    stream: str
    """The stream with all its partitions, or a pattern; empty for requests about no records."""
    access: Literal["read", "write", "other"]
    """Whether the requests read records, append them, or do neither."""
    token: str
    """Name of the token; `anonymous` if the cluster requires none."""
    client: str
    """The name that the client gives itself: `Cute-Application`, `User-Agent` or `client.id`."""
    address: str
    """IP address of the client, or of its proxy."""
    protocol: Literal["http", "frames", "kafka"]
    """The protocol of the requests."""
    requests: int
    """Number of requests, including failed ones; a subscription is one."""
    errors: int
    """Number of requests that failed."""
    last_error: str | None
    """Error code of the last request that failed."""
    last_at: int
    """Time of the last request, ms since the Unix epoch; the present for an open subscription."""
    nodes: list[str]
    """The nodes that the client has reached."""
    unsent_bytes: int = 0
    """Bytes of responses that the nodes hold now, because the client has not read earlier ones."""


class CountingNode(msgspec.Struct):
    """A node whose clients are included."""

    node: str
    """Id of the node."""
    since: int
    """Time after which it knows every client, ms since the Unix epoch: its start, or the last use
    of a dropped row."""
    dropped: int
    """Number of rows that it has dropped from its full table."""


class MissedNode(msgspec.Struct):
    """A node whose clients are unknown."""

    node: str
    """Id of the node."""
    reason: str
    """The cause, as text."""


class ClientReport(msgspec.Struct):
    clients: list[ClientUse]
    """The matching rows, most recently used first."""
    omitted: int
    """Number of older matching rows beyond `limit`."""
    nodes: list[CountingNode]
    """The nodes that have reported."""
    missed: list[MissedNode]
    """With `all_nodes`, the members that have not."""
