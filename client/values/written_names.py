"""Reading of pydantic fields that are written under a name which their model does not accept.

`json=` writes serialization aliases, and pydantic reads validation aliases. Where they differ, a
field would silently get its default. So its value is copied to the accepted name in the JSON, which
the model's own validator then gets. The type's core schema says where such fields are.
If a value cannot be passed on in that way, reading raises an error.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec import Raw

Schema: TypeAlias = Mapping[str, Any]
Validate: TypeAlias = Callable[[bytes | str], Any]
Encode: TypeAlias = Callable[[object], bytes]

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


def accepting_written_names(schema: Schema, validate: Validate, encode: Encode) -> Validate:
    """Return `validate`, extended to the names under which the fields of `schema` are written.

    The result raises ValueError if a field's written value would be lost: `encode` shows what
    the validated value has kept.
    """
    renamer = _Renamer(schema)
    if not renamer.misnamed:
        return validate

    def if_complete(value: Any, data: bytes | str, unread: list[_Field]) -> Any:
        for field in unread:
            if not _is_written_back(value, data, field.written, encode):
                raise _unreadable(field)
        return value

    def validate_renamed(data: bytes | str) -> Any:
        found = _Findings([], [])
        try:
            copied = renamer.rename(data, found, keeps_written=True)
        except msgspec.DecodeError, UnicodeError:  # pydantic accepts more, such as NaN
            text = data if isinstance(data, str) else data.decode(errors="replace")
            unread = [field for field in renamer.misnamed if f'"{field.written}"' in text]
            return if_complete(validate(data), data, unread)
        if not found.renamed:
            return if_complete(validate(data), data, found.unread)
        try:
            value = validate(copied)
        except Exception:  # a program's validator may raise anything for a new value
            try:
                value = validate(data)
            except ValueError:  # the model may forbid extra names
                value = validate(renamer.rename(data, _Findings([], []), keeps_written=False))
            else:
                found.unread.extend(found.renamed)
        return if_complete(value, data, found.unread)

    return validate_renamed


def _is_written_back(value: Any, data: bytes | str, name: str, encode: Encode) -> bool:
    """Return whether `value` writes what `data` has under `name`; a validator may have read it."""
    try:
        return _values_named(name, encode(value)) == _values_named(name, data)
    except TypeError, ValueError:
        return False


def _values_named(name: str, data: bytes | str) -> list[object]:
    values = []

    def collect(members: dict[str, object]) -> object:
        if name in members:
            values.append(members[name])
        return members

    json.loads(data, object_hook=collect)
    return values


def _unreadable(field: _Field) -> ValueError:
    return ValueError(
        f"{field.label} is written as {field.written!r}, but its value cannot be read from that"
        " name: use one alias for both directions, and a value that the field accepts"
    )


class _Findings(NamedTuple):
    renamed: list[_Field]
    unread: list[_Field]
    """The fields whose written value could not be copied to an accepted name."""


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
    sources: set[str | int] | None = None
    """If it is ambiguous, the names from which it can be read without taking another's value."""

    def is_unread_in(self, members: Mapping[str, Raw]) -> bool:
        """Return whether an object has the written name, but none from which it can be read."""
        if self.written not in members:
            return False
        if self.sources is not None:
            return self.sources.isdisjoint(members)
        return bool(self.target) and not any(path[0] in members for path in self.paths)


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
        fields = [field for each in self._fields.values() for field in each.values()]
        self.misnamed = [field for field in fields if field.target or field.sources is not None]
        """The fields that are written under a name which they do not accept."""

    def rename(self, data: bytes | str, found: _Findings, *, keeps_written: bool) -> bytes:
        """Return the JSON with the accepted names, and add the fields concerned to `found`."""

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
                candidates = (field for each in models for field in each.values())
                found.unread.extend(field for field in candidates if field.is_unread_in(members))
                return {name: walk(each, inner) for name, each in members.items()}
            extras = [each for choice in choices for each in _children(choice, "extras_schema")]
            closest = self._closest(models, members)
            result: dict[str, object] = {}
            for name, member in members.items():
                fields = [each[name] for each in closest if name in each]
                result[name] = walk(member, [each.schema for each in fields] or extras)
                if field := _field_to_rename(fields, members, found):
                    result[str(field.target)] = result[name]
                    found.renamed.append(field)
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


def _field_to_rename(
    fields: list[_Field], members: Mapping[str, Raw], found: _Findings
) -> _Field | None:
    """Choose among the fields that a union's models write under one name.

    Return None if one of them needs no other name, or has none. Raises ValueError if they need
    different names.
    """
    unread = [field for field in fields if field.is_unread_in(members)]
    if not unread or len(unread) < len(fields) or not all(field.target for field in unread):
        found.unread.extend(unread)
        return None
    for field in unread:
        if field.target != unread[0].target:
            raise _unreadable(field)
    return unread[0]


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
    """Return a model's fields by their written name."""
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
            written_by_others = {other.written for other in others}
            field.sources = {
                name for name, *rest in field.paths if rest or name not in written_by_others
            }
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
