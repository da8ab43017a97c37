"""Translation of the client's errors to the library's, which follow Python's DB-API."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from eventsourcing.persistence import (
    DataError,
    IntegrityError,
    OperationalError,
    PersistenceError,
    ProgrammingError,
)

from .. import errors

_KINDS: Final[dict[type[errors.CuteError], type[PersistenceError]]] = {
    errors.ConditionFailed: IntegrityError,
    errors.RecordTooLarge: DataError,
    errors.BatchTooLarge: DataError,
    errors.InvalidRequest: ProgrammingError,
    errors.Unauthenticated: ProgrammingError,
    errors.Forbidden: ProgrammingError,
    errors.UnknownStream: ProgrammingError,
    errors.UnknownIndex: ProgrammingError,
}


@contextmanager
def translate_errors() -> Iterator[None]:
    """Re-raise a client error as the library's error, with the original as its `__cause__`."""
    try:
        yield
    except errors.CuteError as error:
        raise _KINDS.get(type(error), OperationalError)(f"{error.code}: {error}") from error
