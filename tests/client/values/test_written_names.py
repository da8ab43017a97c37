"""Pydantic models whose fields are written under other names than they are read from."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypeAliasType

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasGenerator, AliasPath, BaseModel, Field

from cute_logger import Record


class Refund(BaseModel):
    type: Literal["refund"] = "refund"
    total_cents: int = Field(0, serialization_alias="totalCents")


class Charge(BaseModel):
    type: Literal["charge"] = "charge"
    cents: int = Field(0, serialization_alias="totalCents")


class Tree(
    BaseModel, extra="forbid", strict=True, alias_generator=AliasGenerator(None, None, str.upper)
):
    price: Decimal
    children: list[Tree] = []
    refunds: dict[str, tuple[int, Refund | None]] = {}


class Incoming(BaseModel, defer_build=True):
    one: int = Field(0, validation_alias="first")
    two: int = Field(0, validation_alias=AliasChoices(AliasPath("a", 0), "second"))


class ByName(BaseModel, populate_by_name=True):
    one: int = Field(0, validation_alias="first")


class Point(msgspec.Struct):
    refund: Refund


class WithStruct(BaseModel, arbitrary_types_allowed=True):
    point: Point = Field(serialization_alias="at")


@dataclass
class Plain:
    refund: Refund


@pydantic.dataclasses.dataclass
class Checked:
    cents: int = Field(0, serialization_alias="totalCents")
    count: int = Field(0, alias="itemCount")


class WithDataclass(BaseModel):
    checked: Checked


class Envelope[T](BaseModel):
    body: T


class Net(BaseModel):
    net: int = Field(0, serialization_alias="cents")


class Gross(BaseModel):
    gross: int = Field(0, serialization_alias="cents")


class Price(NamedTuple):
    net: Net
    gross: Gross


class LimitedRefund(Refund):
    limit: Literal["none"] | int = 5


class LimitedCharge(Charge):
    limit: Literal["none"] | int = 5


class ClosedRefund(Refund, extra="forbid"):
    pass


class Unknown(BaseModel):
    type: str


class Refunds(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Refund]


PRICE = Price(Net(net=100), Gross(gross=119))
REFUND = Refund(total_cents=1250)
EVENTS = [REFUND, Charge(cents=7)]
Event = TypeAliasType("Event", Refund | Charge)
LEAF = Tree(price=Decimal("0.10"), refunds={"totalCents": (1, REFUND), "none": (2, None)})


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (REFUND, Refund),
        (EVENTS, list[Refund | Charge]),
        (EVENTS, list[Annotated[Refund | Charge, Field(discriminator="type")]]),
        (EVENTS, list[Event]),
        (REFUND, Event),
        (Tree(price=Decimal(1), children=[LEAF]), Tree),
        (Incoming(first=1, second=2), Incoming),
        (ByName(first=1), ByName),
        (WithStruct(point=Point(REFUND)), WithStruct),
        (Plain(REFUND), Plain),
        (Checked(cents=3, itemCount=2), Checked),
        (WithDataclass(checked=Checked(cents=3, itemCount=2)), WithDataclass),
        (Envelope[Charge](body=Charge(cents=7)), Envelope[Refund] | Envelope[Charge]),
        (tuple(PRICE), tuple[Net, Gross]),
        ((REFUND, REFUND), tuple[Refund, ...]),
        (Envelope[Price](body=PRICE), Envelope[Price]),
        (LimitedCharge(cents=7), LimitedRefund | LimitedCharge),
        (ClosedRefund(total_cents=1), ClosedRefund | Unknown),
        (Refunds(first=REFUND), Refunds),
    ],
)
def test_model_is_read_as_it_was_written(value: Any, kind: Any, caplog) -> None:
    assert Record.with_json(value).json(kind) == value
    assert not caplog.records


def test_stored_json_and_the_model_stay_as_they_are() -> None:
    record = Record.with_json(REFUND)
    assert record.json() == {"type": "refund", "totalCents": 1250}
    assert Record(b' {"totalCents": 1}').json(Refund).total_cents == 1
    assert Record(b'{"totalCents": 1, "total_cents": 2}').json(Refund).total_cents == 2
    assert Refund.model_validate_json(record.value).total_cents == 0
    with pytest.raises(ValueError, match="invalid JSON for Refund"):
        Record(b"{").json(Refund)


def test_validator_that_reads_the_written_name_keeps_working() -> None:
    class Repaired(Refund, extra="forbid"):
        @pydantic.model_validator(mode="before")
        @classmethod
        def repair(cls, data: dict) -> dict:
            return {"total_cents": data.get("totalCents", -1)}

    assert Record.with_json(REFUND).json(Repaired).total_cents == 1250


class Formatted(BaseModel):
    cents: int = Field(0, serialization_alias="total")


class Ambiguous(BaseModel):
    old: int = Field(0, serialization_alias="previous")
    new: int = Field(0, alias="old")


class Nested(BaseModel):
    cents: int = Field(0, validation_alias=AliasPath("total", "cents"))


@pytest.mark.parametrize(
    ("data", "kind", "label"),
    [
        (b'{"total": "12.50 EUR"}', Formatted, "Formatted.cents"),
        (b'{"total": 1, "mean": NaN}', Formatted, "Formatted.cents"),  # only pydantic parses it
        (b'{"previous": 1, "old": 2}', Ambiguous, "Ambiguous.old"),
        (b'[{"cents": 1}]', list[Nested], "Nested.cents"),
        (Record.with_json(PRICE.gross).value, Net | Gross, "Gross.gross"),
    ],
)
def test_value_that_would_be_lost_raises(data: bytes, kind: Any, label: str) -> None:
    with pytest.raises(ValueError, match=f"{label} is written as .* use one alias"):
        Record(data).json(kind)


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (b'{"cents": 1, "mean": NaN}', Formatted),
        (b'{"old": 2}', Ambiguous),
        (b'{"previous": 2, "old": 2}', Ambiguous),
        (b'{"total": {"cents": 1}}', Nested),
        (b'{"total": {"cents": 1}, "cents": 2}', Nested),
    ],
)
def test_ambiguous_model_is_read_if_no_value_is_lost(data: bytes, kind: Any) -> None:
    assert Record(data).json(kind) == kind.model_validate_json(data)
