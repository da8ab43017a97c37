"""Reading of pydantic fields that are written under a name which their model does not accept.

`json=` writes serialization aliases, and pydantic reads validation aliases. Where they differ, a
field would silently get its default. So its value is copied to the accepted name in the JSON, which
the model's own validator then gets. The type's core schema says where such fields are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, TypeAlias

import msgspec
from msgspec import Raw

from .loggers import get_logger

Schema: TypeAlias = Mapping[str, Any]
Validate: TypeAlias = Callable[[bytes | str], Any]

_log = get_logger(__name__)

_WITH_FIELDS = ("model-fields", "dataclass-args", "typed-dict")
_ALTERNATIVES = ("schema", "json_schema", "lax_schema", "choices", "steps")
"""Keys of the schemas that describe the same JSON value as their parent."""
_PARTS = (
    *("definitions", "fields", "arguments_schema"),
    *("items_schema", "values_schema", "extras_schema"),
)
"""Keys of the other nested schemas."""
_members = msgspec.json.Decoder(dict[str, Raw]).decode
_items = msgspec.json.Decoder(list[Raw]).decode


def accepting_written_names(schema: Schema, validate: Validate) -> Validate:
    """Return `validate`, extended to the names under which the fields of `schema` are written.

    JSON that `validate` accepts never raises an error. A field that stays unread logs a warning.
    """
    renamer = _Renamer(schema)
    if not renamer.renamable:
        return validate

    def validate_renamed(data: bytes | str) -> Any:
        renamed: list[_Field] = []
        try:
            copied = renamer.rename(data, renamed, keeps_written=True)
        except Exception:  # pydantic accepts more, such as NaN
            value = validate(data)
            for field in renamer.renamable:
                _warn_once(field.label, field.written)
            return value
        if renamed:
            with suppress(Exception):  # a program's validator may raise anything for a new value
                return validate(copied)
        try:
            value = validate(data)
        except ValueError:
            if not renamed:
                raise
            # The model may forbid extra names.
            return validate(renamer.rename(data, [], keeps_written=False))
        for field in renamed:
            _warn_once(field.label, field.written)
        return value

    return validate_renamed


@dataclass(slots=True)
class _Field:
    label: str
    schema: Schema
    written: str
    paths: list[list[str | int]]
    """The paths at which pydantic looks for the value; most have only a name."""
    target: str | None = None
    """The name to which the written value is copied; None if that is needless or ambiguous."""
    forbids_extra: bool = False


class _Renamer:
    """The fields of all models within one type, and a walk of JSON along them."""

    def __init__(self, root: Schema) -> None:
        self._root = root
        self._by_ref: dict[str, Schema] = {}
        self._fields: dict[int, dict[str, _Field]] = {}
        """Fields by their written name, by the `id` of their schema."""
        self._resolved: dict[int, list[Schema]] = {}
        self._sees_input = False
        """True if the program's own code gets unvalidated input, and may read written names."""
        self._collect(root, {})
        self.renamable = [f for each in self._fields.values() for f in each.values() if f.target]

    def rename(self, data: bytes | str, renamed: list[_Field], *, keeps_written: bool) -> bytes:
        """Return the JSON with the accepted names, and add those fields to `renamed`."""

        def walk(value: Raw, schemas: list[Schema]) -> object:
            first = memoryview(value)[0]
            if first not in b"[{" or not schemas:
                return value  # scalars keep their text, and so their precision
            # Without repetitions, which would multiply at each level of a recursive union.
            choices = {id(one): one for each in schemas for one in self._resolve(each)}.values()
            if first == ord("["):
                return [
                    walk(item, [each for choice in choices for each in _item_at(choice, position)])
                    for position, item in enumerate(_items(value))
                ]
            members = _members(value)
            models = [self._fields[id(each)] for each in choices if id(each) in self._fields]
            inner = [each for choice in choices for each in _children(choice, "values_schema")]
            if inner:  # a mapping, which must not get more keys
                for unread in (f for each in models for f in each.values() if f.target):
                    _warn_once(unread.label, unread.written)
                return {name: walk(each, inner) for name, each in members.items()}
            extras = [each for choice in choices for each in _children(choice, "extras_schema")]
            closest = self._closest(models, members)
            result: dict[str, object] = {}
            for name, member in members.items():
                fields = [each[name] for each in closest if name in each]
                result[name] = walk(member, [each.schema for each in fields] or extras)
                if field := _field_to_rename(fields, members):
                    result[str(field.target)] = result[name]
                    renamed.append(field)
                    if not keeps_written or (field.forbids_extra and not self._sees_input):
                        del result[name]
            return result

        return msgspec.json.encode(walk(msgspec.json.decode(data, type=Raw), [self._root]))

    def _closest(
        self, models: list[dict[str, _Field]], members: Mapping[str, Raw]
    ) -> list[dict[str, _Field]]:
        """Return the fields of those models of a union that most likely wrote this."""
        if len(models) <= 1:
            return models
        distances = [
            (
                any(self._is_wrong_tag(fields[n], members[n]) for n in fields if n in members),
                len(fields.keys() ^ members.keys()),
            )
            for fields in models
        ]
        least = min(distances)
        return [each for each, found in zip(models, distances, strict=True) if found == least]

    def _is_wrong_tag(self, field: _Field, value: Raw) -> bool:
        """Return True if the field accepts only literals, and `value` is none of them."""
        choices = self._resolve(field.schema)
        if value == Raw(b"null") or any(each["type"] != "literal" for each in choices):
            return False
        tags = [getattr(tag, "value", tag) for each in choices for tag in each["expected"]]
        return msgspec.json.decode(value) not in tags

    def _resolve(self, schema: Schema) -> list[Schema]:
        """Return the schemas behind references, validators, defaults and unions."""
        if id(schema) not in self._resolved:
            inner = [*_children(schema, *_ALTERNATIVES)]
            if schema["type"] == "definition-ref":
                inner = [self._by_ref[schema["schema_ref"]]]
            found = [choice for each in inner for choice in self._resolve(each)]
            self._resolved[id(schema)] = found or [schema]
        return self._resolved[id(schema)]

    def _collect(self, schema: Schema, config: Mapping[str, Any]) -> None:
        config = schema.get("config", config)
        if "ref" in schema:
            self._by_ref[schema["ref"]] = schema
        if schema["type"] in _WITH_FIELDS:
            self._fields[id(schema)] = _written_fields(schema, config)
        if schema["type"] in ("function-before", "function-wrap") or schema.get("custom_init"):
            self._sees_input = True
        for each in _children(schema, *_ALTERNATIVES, *_PARTS):
            self._collect(each, config)


def _field_to_rename(fields: list[_Field], members: Mapping[str, Raw]) -> _Field | None:
    """Choose among the fields that a union's models write under one name; warn of the others.

    Return None if one of them needs no other name.
    """
    unread = [f for f in fields if f.target and not any(path[0] in members for path in f.paths)]
    chosen = unread[0] if unread and len(unread) == len(fields) else None
    for field in unread:
        if chosen is None or field.target != chosen.target:
            _warn_once(field.label, field.written)
    return chosen


def _item_at(schema: Schema, position: int) -> list[Schema]:
    """Return the schema of an array's item, if any; a tuple has one for each position."""
    if schema["type"] == "call":  # a named tuple, in older versions of pydantic
        schema = schema["arguments_schema"]
    keys = ["fields"] if schema["type"] == "named-tuple" else ["items_schema", "arguments_schema"]
    items = [*_children(schema, *keys)]
    return items[position : position + 1] or items[-1:]


def _children(schema: Schema, *keys: str) -> Iterator[Schema]:
    """Yield the schemas under these keys, each of which has one, a list or a mapping of them."""
    for key in keys:
        found = schema.get(key) or []
        if isinstance(found, dict):
            found = found.values() if key in ("fields", "choices") else [found]
        for each in found:
            child = each[0] if isinstance(each, tuple) else each  # a choice may have a label
            if isinstance(child, dict):
                yield child if "type" in child else child["schema"]  # an argument has no type


def _written_fields(schema: Schema, config: Mapping[str, Any]) -> dict[str, _Field]:
    """Return a model's fields by their written name, and warn of those that cannot be read."""
    declared = schema["fields"]
    if isinstance(declared, list):
        declared = {each["name"]: each for each in declared}
    fields = {}
    for name, each in declared.items():
        if not each.get("serialization_exclude"):
            label, written = f"{config.get('title')}.{name}", each.get("serialization_alias", name)
            paths = _accepted_paths(name, each.get("validation_alias"), config)
            fields[written] = _Field(label, each["schema"], written, paths)
            if schema["type"] == "dataclass-args":  # outside a model, msgspec writes its names
                fields.setdefault(name, _Field(label, each["schema"], name, paths))
    for field in fields.values():
        if [field.written] in field.paths:
            continue
        others = [other for other in fields.values() if other.label != field.label]
        taken = {path[0] for other in others for path in other.paths}
        taken |= {other.written for other in others}
        free = [name for name, *rest in field.paths if not rest and name not in taken]
        if free and field.written not in taken:
            field.target = str(free[0])
            field.forbids_extra = config.get("extra_fields_behavior") == "forbid"
        else:
            _warn_once(field.label, field.written)
    return fields


def _accepted_paths(name: str, alias: Any, config: Mapping[str, Any]) -> list[list[str | int]]:
    if not alias or config.get("validate_by_alias") is False:
        return [[name]]
    paths: list[list[str | int]]
    if isinstance(alias, str):
        paths = [[alias]]
    else:
        paths = alias if isinstance(alias[0], list) else [alias]
    is_by_name = config.get("validate_by_name") or config.get("populate_by_name")
    return [*paths, [name]] if is_by_name else paths


@lru_cache(maxsize=1024)
def _warn_once(label: str, written: str) -> None:
    _log.warning(
        "%s is written as %r, but cannot be read from that name, so it may get its default:"
        " use one alias for both directions",
        label,
        written,
    )
