"""Generated log lines of a small shop, whose payments fail for a while."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from random import Random
from typing import Any

from cute_logger.client import Record

USUAL = (
    ("gateway", "INFO", "request completed", 40),
    ("shop", "INFO", "added to the cart", 18),
    ("shop", "DEBUG", "cache hit for the price list", 12),
    ("payments", "INFO", "card charged", 10),
    ("search", "INFO", "query answered", 10),
    ("mail", "INFO", "receipt sent", 6),
    ("search", "WARNING", "slow query", 3),
    ("mail", "ERROR", "mailbox does not exist", 0.3),
)
FAILING = (
    *USUAL,
    ("payments", "ERROR", "cannot charge the card", 14),
    ("gateway", "WARNING", "upstream is slow, retrying", 20),
)
INCIDENT = (0.62, 0.71)
"""The start and end of the payment outage, as fractions of the generated lines."""
TRACEBACK = """Traceback (most recent call last):
  File "/srv/payments/charge.py", line 88, in charge
    with pool.connection(timeout=5) as connection:
  File "/srv/payments/pool.py", line 31, in connection
    raise PoolTimeout(f"all {self.size} connections are in use")
PoolTimeout: all 4 connections are in use"""


def shop_lines(count: int, start_ms: int, end_ms: int) -> Iterator[Record]:
    """Yield `count` lines of about 230 bytes, evenly spread over a range of time."""
    random = Random(0)
    for number in range(count):
        kinds = FAILING if INCIDENT[0] <= number / count < INCIDENT[1] else USUAL
        ((service, level, message, _),) = random.choices(kinds, [each[3] for each in kinds])
        at = start_ms + number * (end_ms - start_ms) // count
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(at / 1000, UTC).isoformat(timespec="milliseconds"),
            "level": level,
            "service": service,
            "message": message,
            "customer": random.choice(["alice", "bob", "carol", "dave", "erin"]),
            "ms": int(random.expovariate(1 / 40)),
            "host": f"{service}-{random.randrange(3) + 1}",
            "trace_id": f"{random.getrandbits(64):016x}",
        }
        if (service, level) == ("payments", "ERROR"):
            line["exception.stacktrace"] = TRACEBACK
        yield Record(json.dumps(line), timestamp=at)
