"""The filter of a read, search or count: parsed once, and passed on whole."""

from __future__ import annotations

from typing import Final, NamedTuple

from cute_logger.common.contains import Contains
from cute_logger.common.headers import from_stored
from cute_logger.common.where import Groups
from cute_logger.storage.batches.record import StoredRecord


class Filter(NamedTuple):
    """The conditions that a record must meet. A new one needs a test in `accepts` only."""

    where: Groups | None = None
    """Terms on fields, including the level. Their meaning depends on the stream: see `where.py`."""
    contains: Contains | None = None
    key: bytes | None = None
    times: range | None = None
    """Timestamps in ms."""
    headers: frozenset[tuple[str, frozenset[str]]] = frozenset()
    """Names of headers, each with the values that it may have."""
    excludes: tuple[Contains, ...] = ()
    """Texts that the value must not contain."""

    @property
    def is_search(self) -> bool:
        """True if the filter looks into values, by fields or by text."""
        return self.where is not None or self.contains is not None or bool(self.excludes)

    @property
    def is_metered(self) -> bool:
        """True if scanned bytes count against a quota. `contains`, keys and times are exempt."""
        return self.where is not None or bool(self.excludes)

    def accepts(self, record: StoredRecord) -> bool:
        """Return whether the record meets all conditions but `where`."""
        if self.headers:
            headers = from_stored(record.headers)
            if not all(headers.get(name) in values for name, values in self.headers):
                return False
        return (
            (self.times is None or record.timestamp in self.times)
            and (self.key is None or record.key == self.key)
            and (self.contains is None or self.contains.matches(record.value))
            and not (self.excludes and any(text.matches(record.value) for text in self.excludes))
        )


NO_FILTER: Final = Filter()
