"""Loading of a node's settings from flags, the environment and a TOML file.

Flags override the environment, which overrides the file, which overrides the defaults. An unknown
name is an error that suggests the nearest known one.
"""

from __future__ import annotations

import dataclasses
import difflib
import logging
import os
from collections.abc import Collection, Mapping
from typing import Any, Final

from ..common.plain_text import read_plain
from .config import SETTINGS, VARIABLE_PREFIX, ConfigError, NodeConfig, Setting
from .setting_values import Number, parse_path
from .suggestions import is_similar, unknown_name_message

logger = logging.getLogger(__name__)

_NOT_OURS: Final = frozenset({"CUTE_SERVER", "CUTE_CA", "CUTE_TOKEN"})
"""Variables that belong to the client commands of `cute`."""
_TYPO: Final = 0.85
"""Similarity, 0 to 1, above which an unknown CUTE_ variable counts as a typo. Others are ignored:
Kubernetes puts CUTE_SERVICE_HOST and the like into every pod beside a service named `cute`."""


def load_config(flags: Mapping[str, object], environment: Mapping[str, str]) -> NodeConfig:
    """Build the configuration of a node.

    `flags` holds settings by name, None where a flag was not given, and `config`, the path of a
    TOML file. Raises ConfigError.
    """
    values: dict[str, Any] = {}
    path = _config_path(flags, environment)
    for source, given in (
        (f"file {path}", _from_file(path) if path else {}),
        ("environment", _from_environment(environment)),
        ("flag", {n: v for n, v in flags.items() if v is not None and n != "config"}),
    ):
        values |= _parse_settings(given, source)
    return _build_config(values)


def relative_path_notes(flags: Mapping[str, object], environment: Mapping[str, str]) -> list[str]:
    """Return a note for each relative path in the file, unless that is in the current folder."""
    path = _config_path(flags, environment)
    if not os.path.isfile(path):  # a pipe cannot be read again, and has no folder
        return []
    notes = []
    for name, value in _from_file(path).items():
        setting = SETTINGS[name]
        is_overridden = flags.get(name) is not None or setting.variable in environment
        if setting.parse is not parse_path or is_overridden:
            continue
        given = parse_path(value)
        used = os.path.realpath(given)
        if used != os.path.realpath(os.path.join(os.path.dirname(path), given)):
            notes.append(
                f"{name} in {path} is relative to the current folder, not to the file's,"
                f" and means {used}; write an absolute path"
            )
    return notes


def _config_path(flags: Mapping[str, object], environment: Mapping[str, str]) -> str:
    """Return the path of the TOML file; empty without one."""
    return str(flags.get("config") or environment.get(VARIABLE_PREFIX + "CONFIG", "").strip("\r\n"))


def _parse_settings(given: Mapping[str, object], source: str) -> dict[str, Any]:
    values = {}
    for name, value in given.items():
        if _is_section(name, value):
            raise ConfigError(f"{source}: {_section_message(name, value)}")
        if name not in SETTINGS:
            raise ConfigError(f"{source}: {unknown_name_message('setting', name, SETTINGS)}")
        try:
            values[name] = _parse_value(name, value, source)
        except ValueError as error:
            raise ConfigError(f"{name} ({source}): {error}") from error
    return values


def _is_section(name: str, value: object) -> bool:
    """Return whether a value is a TOML table, or a list of them, and not meant as `cluster`."""
    tables = value if isinstance(value, list) else [value]
    return any(isinstance(each, dict) for each in tables) and not is_similar(name, "cluster")


def _section_message(name: str, value: object) -> str:
    message = f"settings have no sections: expected lines of NAME = VALUE, got the section [{name}]"
    joined = [f"{name}_{key}" for key in value] if isinstance(value, dict) else []
    meant = [each for each in joined if each in SETTINGS]
    return f"{message}; write {', '.join(meant)}" if meant else message


def _parse_value(name: str, value: object, source: str) -> object:
    """Parse a setting's value.

    A duration such as `6M` is read as minutes, with a warning.
    """
    parse = SETTINGS[name].parse
    try:
        return parse(value)
    except ValueError as error:
        if not str(value).endswith("M"):
            raise
        try:
            minutes = parse(f"{str(value)[:-1]}min")
        except ValueError:
            raise error from None
        logger.warning("%s (%s): %s; interpreted as minutes", name, source, error)
        return minutes


def _build_config(values: dict[str, Any]) -> NodeConfig:
    for name in ("id", "data", "cluster"):
        if name not in values:
            row = SETTINGS[name]
            raise ConfigError(
                f"{name}: missing; set it with {row.flag}, {row.variable} or the file"
            )
    if "raft" not in values and values["id"] in values["cluster"]:
        values["raft"] = values["cluster"][values["id"]]
    values.setdefault("raft", ("127.0.0.1", 9101))
    return NodeConfig(**values)


def _from_file(path: str) -> dict[str, object]:
    import tomllib  # rarely needed, and importing it takes 1 % of startup time

    try:
        return tomllib.loads(read_plain(path).decode())
    except OSError as error:
        raise ConfigError(f"config: {path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"config: {path} is not UTF-8, which TOML requires") from error
    except ValueError as error:
        hint = ': strings need quotes, as in id = "n1"' if "Invalid value" in str(error) else ""
        raise ConfigError(f"config: {path} is not valid TOML: {error}{hint}") from error


def _from_environment(environment: Mapping[str, str]) -> dict[str, object]:
    known = {row.variable: name for name, row in SETTINGS.items()}
    others = _NOT_OURS | {VARIABLE_PREFIX + "CONFIG"}
    for variable in environment:
        if not variable.startswith(VARIABLE_PREFIX) or variable in known or variable in others:
            continue
        if _is_mistyped(variable, known):
            raise ConfigError(f"environment: {unknown_name_message('variable', variable, known)}")
    # Environment files saved on Windows leave a carriage return after each value.
    return {known[v]: text.strip("\r\n") for v, text in environment.items() if v in known}


def _is_mistyped(variable: str, known: Collection[str]) -> bool:
    """Return whether a known variable has nearly this spelling, or these words in any order."""
    words = sorted(variable.split("_"))
    is_reordered = any(sorted(each.split("_")) == words for each in known)
    return is_reordered or bool(difflib.get_close_matches(variable, known, n=1, cutoff=_TYPO))


def default_text(setting: Setting) -> str | None:
    """Return a setting's default as text with its unit, None if it has none."""
    default = setting.default
    if default in (dataclasses.MISSING, None, frozenset()):
        return None
    if isinstance(default, bool):
        return str(default).lower()
    if isinstance(default, tuple):
        return f"{default[0]}:{default[1]}"
    return setting.parse.show(default) if isinstance(setting.parse, Number) else str(default)


def non_default_settings(config: NodeConfig) -> list[str]:
    """Return `name=value` for each numeric setting that is not at its default.

    Values include their unit, as in `drain_timeout=30ms`.
    """
    return [
        f"{row.name}={text}"
        for row in SETTINGS.values()
        if isinstance(row.parse, Number)
        and (text := row.parse.show(getattr(config, row.name))) != default_text(row)
    ]
