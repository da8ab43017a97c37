"""A stream setting that older nodes do not know is stored and shown only where it was set."""

from __future__ import annotations

import pytest

from cute_logger.node.setting_values import Number
from cute_logger.node.stream_settings import STREAM_SETTINGS, StreamSetting
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.state.settings import DELETE_IDLE, LATER_SETTINGS, LaterSetting
from support.data_folders import facts_of
from support.releases import BY_VERSION
from support.suites import TESTS

from .conftest import Node

RELEASE = BY_VERSION["0.12.0"]
RELEASED_DEFAULTS = facts_of(f"backups-{RELEASE}")[0]["settings"]["unused"]
"""The settings of a stream that was created without any."""
NEW = "some.new.limit"


def stored(node: Node, stream: str) -> dict[str, object]:
    return dict(node.context.live_replica().reads.find(stream, None).config)


def declare(monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    monkeypatch.setitem(STREAM_SETTINGS, NEW, StreamSetting(7, Number(0, 9), "A limit."))
    monkeypatch.setitem(LATER_SETTINGS, NEW, LaterSetting(level, default=7))


async def configure(node: Node, method: str, config: dict[str, int]) -> dict[str, object]:
    status = 201 if method == "PUT" else 200
    info = await node.call(method, "/v1/streams/s", status=status, json={"config": config})
    return info["config"]


async def test_default_stream_has_only_the_released_settings(node: Node) -> None:
    shown = await configure(node, "PUT", {})
    assert shown == stored(node, "s") == RELEASED_DEFAULTS, "list a new setting in LATER_SETTINGS"


@pytest.mark.parametrize("name", LATER_SETTINGS)
def test_later_setting_is_declared_consistently(name: str) -> None:
    setting = LATER_SETTINGS[name]
    assert setting.default == STREAM_SETTINGS[name].default
    assert name == DELETE_IDLE or setting.level > RELEASE.level, "it needs a new feature level"
    dialogs = (TESTS.parent / "node/ui/views/stream_dialogs.js").read_text()
    assert f'"{name}"' in dialogs, "descriptions omit it, so the web UI must offer it by name"


async def test_setting_is_withheld_below_its_level(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare(monkeypatch, NEWEST_LEVEL + 1)
    for method in ("PUT", "PATCH"):
        await node.refused(method, "/v1/streams/s", "not_ready", json={"config": {NEW: 1}})
        assert await configure(node, method, {NEW: 7}) == stored(node, "s") == RELEASED_DEFAULTS


async def test_setting_can_be_set_and_reset_at_its_level(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare(monkeypatch, NEWEST_LEVEL)
    assert await configure(node, "PUT", {}) == stored(node, "s") == RELEASED_DEFAULTS
    assert await configure(node, "PATCH", {NEW: 1}) == RELEASED_DEFAULTS | {NEW: 1}
    assert await configure(node, "PATCH", {NEW: 7}) == RELEASED_DEFAULTS
