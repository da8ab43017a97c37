"""The settings of a batching producer."""

from __future__ import annotations

from dataclasses import dataclass

from ..parameters.arguments import checked_compression, checked_count

BATCH_RECORDS_MAX = 10_000


@dataclass(frozen=True, slots=True)
class ProducerConfig:
    """A batching producer's settings. Raises TypeError or ValueError that names the setting."""

    linger_ms: float = 5
    """Time that a batch's first record waits for more; longer while `in_flight` is reached."""
    batch_bytes: int = 131072
    """Size at which a batch is sent; a larger record is a batch of its own."""
    in_flight: int = 5
    """Maximum number of batches that are sent and not yet acknowledged."""
    compression: str | None = None
    """`zstd` or `lz4`: batches are compressed before sending, if that makes them smaller."""
    buffer_bytes: int = 32 * 1024 * 1024
    """Maximum of bytes accepted and not yet acknowledged; `send` waits for room."""
    timeout_s: float = 30.0
    """Time for which a batch is retried, from its first attempt."""
    batch_records: int = BATCH_RECORDS_MAX
    """Number of records at which a batch is sent."""

    def __post_init__(self) -> None:
        if not isinstance(self.linger_ms, int | float) or isinstance(self.linger_ms, bool):
            raise TypeError(f"linger_ms: expected a number, got {type(self.linger_ms).__name__}")
        if not 0 <= self.linger_ms < float("inf"):
            raise ValueError(
                f"linger_ms: expected a finite number, 0 or more, got {self.linger_ms}"
            )
        for name in ("batch_bytes", "in_flight", "buffer_bytes", "batch_records"):
            checked_count(name, getattr(self, name), least=1)
        if self.batch_records > BATCH_RECORDS_MAX:
            raise ValueError(
                f"batch_records: expected at most {BATCH_RECORDS_MAX}, got {self.batch_records}"
            )
        checked_compression(self.compression)
