"""The options of a read, checked before it is sent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from ...common.moments import moment_ms, parse_place
from ..arguments import checked_choice, checked_count, checked_key, checked_offset
from ..record import utf8

CONSISTENCIES = ("local", "bounded", "linearizable")
ORDERS = ("asc", "desc")
PAGE_RECORDS = 5000


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The arguments of `read_page`. Raises TypeError or ValueError that names the option."""

    offset: int | None = None
    limit: int = 500
    max_bytes: int | None = None
    timestamp: int | str | datetime | None = None
    until: int | None = None
    key: bytes | str | None = None
    wait_ms: int = 0
    consistency: str = "local"
    max_lag_ms: int | None = None
    after: int | None = None
    order: str = "asc"
    stream_id: str | None = None

    def __post_init__(self) -> None:
        if self.offset is not None:
            checked_offset("offset", self.offset)
        checked_count("limit", self.limit, least=1)
        checked_count("wait_ms", self.wait_ms)
        for name in ("max_bytes", "until", "max_lag_ms", "after"):
            value = getattr(self, name)
            if value is not None:
                checked_count(name, value)
        if self.timestamp is not None:
            timestamp = moment_ms("timestamp", self.timestamp, parse_place)
            checked_count("timestamp", timestamp)
        if self.offset is not None and self.timestamp is not None and self.order == "asc":
            raise ValueError("offset and timestamp exclude each other")
        if self.key is not None and not isinstance(self.key, bytes | str):
            raise TypeError(f"key: bytes or str is wanted, not {type(self.key).__name__}")
        if self.stream_id is not None:
            checked_key(self.stream_id, "stream_id")
        checked_choice("consistency", self.consistency, CONSISTENCIES)
        checked_choice("order", self.order, ORDERS)

    @property
    def key_bytes(self) -> bytes | None:
        return utf8("key", self.key) if isinstance(self.key, str) else self.key

    @property
    def fits_address(self) -> bool:
        """True if the key may go in the URL, where older nodes take it for UTF-8 text."""
        try:
            (self.key_bytes or b"").decode()
        except UnicodeDecodeError:
            return False
        return True

    @property
    def takes_batches(self) -> bool:
        """True if stored batches can answer the read without the node unpacking them."""
        return self.key is None and self.order == "asc"

    def query(self) -> Mapping[str, int | str | bytes | None]:
        """Return the parameters that differ from the defaults of the API, as a `Call` has them."""
        timestamp = self.timestamp
        return {
            "offset": self.offset,
            "timestamp": None
            if timestamp is None
            else moment_ms("timestamp", timestamp, parse_place),
            "limit": self.limit,
            "max_bytes": self.max_bytes,
            "until": self.until,
            "key": self.key,
            "wait_ms": self.wait_ms or None,
            "consistency": None if self.consistency == "local" else self.consistency,
            "max_lag_ms": self.max_lag_ms,
            "after": self.after,
            "order": None if self.order == "asc" else self.order,
        }
