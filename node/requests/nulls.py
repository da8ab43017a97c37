"""Optional fields of request bodies in which null means absent.

Go and Jackson write null for a field that the program has not set. Each field opts in, because
ignoring a null could disable a condition, reset a setting or widen a token.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Annotated, Final, Never, TypeAlias

import msgspec
from msgspec.structs import FieldInfo, astuple, fields

TOLERATED: Final = "tolerated"
"""Title of the types that the OpenAPI document omits, so generated clients keep their types."""

Absent: TypeAlias = Annotated[None, msgspec.Meta(title=TOLERATED)]
"""A null that the handler treats as a missing field."""
EmptyArray: TypeAlias = Annotated[tuple[()], msgspec.Meta(title=TOLERATED)]
"""An empty map as PHP writes it."""

# The decoder accepts `Null`. A handler never sees it, so the type checker does not either.
if TYPE_CHECKING:
    Null: TypeAlias = Never
else:
    Null = Absent


class NullAsAbsent(msgspec.Struct):
    """A body whose fields get their defaults instead of null, if their type includes `Null`."""

    def __post_init__(self) -> None:
        values = astuple(self)
        if None not in values:
            return
        for field, value in zip(_fields_of(type(self)), values, strict=True):
            if value is None:
                setattr(self, field.name, _default_of(field))


@cache
def _fields_of(body: type[NullAsAbsent]) -> tuple[FieldInfo, ...]:
    return fields(body)


def _default_of(field: FieldInfo) -> object:
    return field.default_factory() if field.default is msgspec.NODEFAULT else field.default
