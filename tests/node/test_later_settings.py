"""A stream setting that the first release lacked is stored and shown only where it was set."""

from __future__ import annotations

import pytest

from cute_logger.node.setting_values import Number
from cute_logger.node.stream_settings import STREAM_SETTINGS, StreamSetting
from cute_logger.replication.state.settings import LATER_SETTINGS
from support.data_folders import facts_of
from support.suites import TESTS

from .conftest import Node

STORED_DEFAULTS = facts_of("backups-0.12.0")[0]["settings"]["unused"]
"""The stored settings of a stream that an earlier release created without any."""
NEW = "some.new.limit"


def stored(node: Node, stream: str) -> dict[str, object]:
    return dict(node.context.live_replica().reads.find(stream, None).config)


async def configure(node: Node, method: str, config: dict[str, int]) -> dict[str, object]:
    status = 201 if method == "PUT" else 200
    info = await node.call(method, "/v1/streams/s", status=status, json={"config": config})
    return info["config"]


async def test_default_stream_has_the_settings_that_earlier_releases_stored(node: Node) -> None:
    shown = await configure(node, "PUT", {})
    assert shown == stored(node, "s") == STORED_DEFAULTS, "list a new setting in LATER_SETTINGS"


@pytest.mark.parametrize("name", LATER_SETTINGS)
def test_later_setting_is_declared_consistently(name: str) -> None:
    assert LATER_SETTINGS[name] == STREAM_SETTINGS[name].default
    dialogs = (TESTS.parent / "node/ui/views/stream_dialogs.js").read_text()
    assert f'"{name}"' in dialogs, "descriptions omit it, so the web UI must offer it by name"


async def test_setting_can_be_set_and_reset(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(STREAM_SETTINGS, NEW, StreamSetting(7, Number(0, 9), "A limit."))
    monkeypatch.setitem(LATER_SETTINGS, NEW, 7)
    assert await configure(node, "PUT", {}) == stored(node, "s") == STORED_DEFAULTS
    assert await configure(node, "PATCH", {NEW: 1}) == STORED_DEFAULTS | {NEW: 1}
    assert await configure(node, "PATCH", {NEW: 7}) == STORED_DEFAULTS
