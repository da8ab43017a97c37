"""JSON values: encoding, decoding, and the values that are refused."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import deque
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from types import MappingProxyType
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest

from cute_logger import Record, TxAppend

WHEN = datetime(2026, 1, 31, 12, 5, 0, 250, tzinfo=UTC)
ID = UUID(int=7)


class Size(Enum):
    LARGE = "L"


@dataclass
class Plain:
    id: UUID
    at: datetime
    price: Decimal
    size: Size
    note: str | None = None


class Struct(msgspec.Struct, rename="camel"):
    order_id: UUID
    at: datetime
    price: Decimal


class Model(pydantic.BaseModel, strict=True):
    order_id: UUID = pydantic.Field(alias="orderId")
    at: datetime
    price: Decimal = pydantic.Field(gt=0)


@dataclass
class PlainOfAll:
    struct: Struct
    models: list[Model]
    url: pydantic.HttpUrl | None


class StructOfAll(msgspec.Struct):
    plain: Plain
    model: Model | None


class ModelOfAll(pydantic.BaseModel, arbitrary_types_allowed=True):
    plain: Plain
    structs: list[Struct] = pydantic.Field(alias="all")
    parent: ModelOfAll | None = None


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    weight: float = 1.5


@pydantic.dataclasses.dataclass
class Positive:
    number: pydantic.PositiveInt


PLAIN = Plain(ID, WHEN, Decimal("1.10"), Size.LARGE)
STRUCT = Struct(ID, WHEN, Decimal("1.10"))
MODEL = Model(orderId=ID, at=WHEN, price=Decimal("1.10"))
NESTED = ModelOfAll(plain=PLAIN, all=[STRUCT])


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (PLAIN, Plain),
        (STRUCT, Struct),
        (MODEL, Model),
        (Positive(3), Positive),
        (PlainOfAll(STRUCT, [MODEL], pydantic.HttpUrl("http://localhost/a")), PlainOfAll),
        (StructOfAll(PLAIN, MODEL), StructOfAll),
        (ModelOfAll(plain=PLAIN, all=[], parent=NESTED), ModelOfAll),
        ({"a": [MODEL]}, dict[str, list[Model]]),
        ((STRUCT, MODEL), tuple[Struct, Model]),
        (Dog(), Cat | Dog),
        (Dog(), Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]),
        (None, Model | None),
        ({1: b"\xff"}, dict[int, bytes]),
    ],
)
def test_typed_value_survives_a_round_trip(value: object, kind: Any) -> None:
    assert Record.with_json(value).json(kind) == value


@pytest.mark.parametrize("value", [None, False, 0, "", [], {}, "null", 2**70, {"é": [1.5, None]}])
def test_plain_value_is_compact_utf8_json(value: object) -> None:
    record = Record.with_json(value)
    assert record.value == json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    assert record.json() == value


def test_struct_and_model_use_the_same_notation() -> None:
    expected = {"orderId": str(ID), "at": "2026-01-31T12:05:00.000250Z", "price": "1.10"}
    assert Record.with_json([STRUCT, MODEL]).json() == [expected, expected]


def test_subclasses_and_other_containers_are_encoded_as_their_base() -> None:
    def derived(base: type) -> type:
        return type("Derived", (base,), {})

    values = [
        derived(str)("a"),
        derived(int)(1),
        derived(float)(0.5),
        derived(datetime)(2026, 1, 31, tzinfo=UTC),
        derived(date)(2026, 1, 31),
        MappingProxyType({derived(str)("k"): deque([None])}),
        msgspec.Raw(b"[null]"),
    ]
    expected = ["a", 1, 0.5, "2026-01-31T00:00:00Z", "2026-01-31", {"k": [None]}, [None]]
    assert Record.with_json(values).json() == expected


CIRCULAR: list[object] = []
CIRCULAR.append(CIRCULAR)


@pytest.mark.parametrize(
    ("value", "error", "message"),
    [
        ({"a": object()}, TypeError, "cannot encode a value of type object"),
        (Model, TypeError, "cannot encode a value of type ModelMetaclass"),
        ({"a": [float("nan")]}, ValueError, "cannot encode NaN"),
        (replace(PLAIN, note=float("inf")), ValueError, "cannot encode NaN"),
        (Dog(weight=float("nan")), ValueError, "cannot encode NaN"),
        ("\ud800", ValueError, ".*surrogates"),
        (CIRCULAR, ValueError, "the value contains itself"),
    ],
    ids=range(7),
)
def test_value_that_json_cannot_represent_is_refused(
    value: object, error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=f"^json: {message}"):
        Record.with_json(value)


@pytest.mark.parametrize(
    ("value", "kind", "message"),
    [
        (None, Any, "expected JSON, got a tombstone"),
        (b"", Any, "invalid JSON: "),
        (b"two apples", Any, "invalid JSON: "),
        (b'"\xff"', Any, "invalid JSON: "),
        (b"[" * 100_000, Any, "invalid JSON: "),
        (b"{}", Plain, "invalid JSON for Plain: .*`id`"),
        (b"{}", Model, "(?s)invalid JSON for Model: .*orderId"),
        (b'[{"number": -1}]', list[Positive], "(?s)invalid JSON for list.*greater than 0"),
    ],
    ids=range(8),
)
def test_decoding_error_names_the_record(value: bytes | None, kind: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message) as caught:
        Record(value, offset=7, stream="orders").json(kind)
    assert str(caught.value).startswith("record at offset 7 of stream orders: ")


def test_tx_append_encodes_its_value_at_once() -> None:
    order = {"n": 1}
    append = TxAppend("orders", json=order)
    order["n"] = 2
    assert replace(append, if_offset=3) == TxAppend("orders", Record(b'{"n":1}'), 3)
    with pytest.raises(TypeError, match="expected records or json=, got both"):
        TxAppend("orders", "a", json=order)
    with pytest.raises(TypeError, match="expected records or json=, got neither"):
        TxAppend("orders")


@pytest.mark.real
def test_json_works_without_pydantic() -> None:
    program = """
import dataclasses, sys
sys.modules["pydantic"] = sys.modules["pydantic_core"] = None
from cute_logger import Record
Order = dataclasses.make_dataclass("Order", [("count", int)])
assert Record.with_json([Order(2)]).json(list[Order]) == [Order(2)]
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_dict_keys_are_written_as_the_standard_library_writes_them() -> None:
    record = Record.with_json({True: 1, False: None, None: 2, 3: 4})
    assert record.value == b'{"true":1,"false":null,"null":2,"3":4}'
    with pytest.raises(TypeError, match="cannot encode a dict key"):
        Record.with_json({(1, 2): 3})
