"""Reading of pydantic fields that are written under a name which their model does not accept.

`json=` writes serialization aliases, and pydantic reads validation aliases. Where they differ, a
field would silently get its default. So its value is copied to the accepted name in the JSON, which
the model's own validator then gets. The type's core schema says where such fields are.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, TypeAlias

import msgspec
from msgspec import Raw

Schema: TypeAlias = Mapping[str, Any]
Validate: TypeAlias = Callable[[bytes | str], Any]

_log = logging.getLogger(__name__)

_WITH_FIELDS = ("model-fields", "dataclass-args", "typed-dict")
_ALTERNATIVES = ("schema", "json_schema", "lax_schema", "choices", "steps")
"""Keys of the schemas that describe the same JSON value as their parent."""
_members = msgspec.json.Decoder(dict[str, Raw]).decode
_items = msgspec.json.Decoder(list[Raw]).decode


def accepting_written_names(schema: Schema, validate: Validate) -> Validate:
    """Return `validate`, extended to the names under which the fields of `schema` are written.

    JSON that `validate` accepts never raises an error. A field that stays unread logs a warning.
    """
    renamer = _Renamer(schema)
    if not renamer.is_needed:
        return validate

    def validate_renamed(data: bytes | str) -> Any:
        renamed: list[_Field] = []
        with suppress(Exception):  # a program's validator may raise anything for a new value
            copied = renamer.rename(data, renamed, keeps_written=True)
            if renamed:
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


class _Renamer:
    """The fields of all models within one type, and a walk of JSON along them."""

    def __init__(self, root: Schema) -> None:
        self._root = root
        self._by_ref: dict[str, Schema] = {}
        self._fields: dict[int, dict[str, _Field]] = {}
        """Fields by their written name, by the `id` of their schema."""
        self._resolved: dict[int, list[Schema]] = {}
        self._collect(root, {})
        self.is_needed = any(f.target for each in self._fields.values() for f in each.values())

    def rename(self, data: bytes | str, renamed: list[_Field], *, keeps_written: bool) -> bytes:
        """Return the JSON with the accepted names, and add those fields to `renamed`."""

        def walk(value: Raw, schemas: Iterable[Schema]) -> object:
            first = memoryview(value)[0]
            if first not in b"[{":
                return value  # scalars keep their text, and so their precision
            choices = [choice for each in schemas for choice in self._resolve(each)]
            if first == ord("["):
                inner = [each for choice in choices for each in _children(choice, "items_schema")]
                return [walk(item, inner) for item in _items(value)] if inner else value
            members = _members(value)
            models = [self._fields[id(each)] for each in choices if id(each) in self._fields]
            inner = [each for choice in choices for each in _children(choice, "values_schema")]
            if inner:  # a mapping, which must not get more keys
                for field in (f for each in models for f in each.values() if f.target):
                    _warn_once(field.label, field.written)
                return {name: walk(each, inner) for name, each in members.items()}
            result: dict[str, object] = {**members}
            for name, field in self._closest(models, members).items():
                if name not in members:
                    continue
                result[name] = walk(members[name], [field.schema])
                if field.target and not any(path[0] in members for path in field.paths):
                    result[field.target] = result[name] if keeps_written else result.pop(name)
                    renamed.append(field)
            return result

        return msgspec.json.encode(walk(msgspec.json.decode(data, type=Raw), [self._root]))

    def _closest(
        self, models: list[dict[str, _Field]], members: Mapping[str, Raw]
    ) -> dict[str, _Field]:
        """Return the fields of the model of a union that is most likely to have written this."""

        def distance(fields: dict[str, _Field]) -> tuple[bool, int, bool]:
            has_wrong_tag = any(
                msgspec.json.decode(members[name])
                not in [getattr(tag, "value", tag) for tag in choice["expected"]]
                for name in fields.keys() & members.keys()
                for choice in self._resolve(fields[name].schema)
                if choice["type"] == "literal" and members[name] != Raw(b"null")
            )
            is_renamed = any(field.target for field in fields.values())
            return has_wrong_tag, len(fields.keys() ^ members.keys()), is_renamed

        return models[0] if len(models) == 1 else min(models, key=distance, default={})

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
        keys = *_ALTERNATIVES, "definitions", "fields", "items_schema", "values_schema"
        for each in _children(schema, *keys):
            self._collect(each, config)


def _children(schema: Schema, *keys: str) -> Iterator[Schema]:
    """Yield the schemas under these keys, each of which has one, a list or a mapping of them."""
    for key in keys:
        found = schema.get(key) or []
        if isinstance(found, dict):
            found = found.values() if key in ("fields", "choices") else [found]
        for each in found:
            child = each[0] if isinstance(each, tuple) else each  # a choice may have a label
            if isinstance(child, dict):
                yield child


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
