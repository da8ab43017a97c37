"""The installed pysyncobj must be the code that this package was tested with."""

from __future__ import annotations

import inspect
import re

import pysyncobj.syncobj
import pytest
from pysyncobj import SyncObj

from cute_logger.replication.raft import upstream
from cute_logger.replication.raft.upstream import SyncObjAdapter


def test_the_installed_pysyncobj_is_the_pinned_one() -> None:
    upstream.check_upstream()


def test_a_changed_method_stops_the_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SyncObj, "_SyncObj__setState", lambda self, state: None)
    with pytest.raises(ImportError, match="_SyncObj__setState"):
        upstream.check_upstream()


def test_substituted_method_stops_the_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SyncObj, "doTick", SyncObj._onTick)
    with pytest.raises(ImportError, match="doTick"):
        upstream.check_upstream()


def test_released_file_is_recognized_without_checking_its_methods(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(upstream, "fingerprint", None)
    upstream.check_upstream()


def test_unrecognized_file_has_every_method_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream, "RELEASED", "another file's")
    upstream.check_upstream()
    monkeypatch.setattr(upstream, "fingerprint", lambda method: "another method's")
    with pytest.raises(ImportError, match="__init__, _onTick, doTick"):
        upstream.check_upstream()


def test_every_field_we_name_exists_upstream() -> None:
    source = inspect.getsource(pysyncobj.syncobj)
    named = [
        field._key.removeprefix("_SyncObj__")
        for field in vars(SyncObjAdapter).values()
        if isinstance(field, upstream.UpstreamField)
    ]
    assert len(named) > 10
    for name in named:
        assert re.search(rf"self\.__{name}\b", source), name


def test_every_override_replaces_a_method_that_exists() -> None:
    overrides = [
        name
        for name, value in vars(SyncObjAdapter).items()
        if name.startswith("_SyncObj__") and callable(value)
    ]
    assert len(overrides) > 5
    for name in overrides:
        assert hasattr(SyncObj, name), name


def test_no_further_private_method_is_wrapped() -> None:
    """A new hook belongs in our own classes, such as the journal, not in a private method."""
    wrapped = {name for name in upstream.KEPT_METHODS if name in vars(SyncObjAdapter)}
    assert wrapped == {
        "__init__",
        "_SyncObj__generateRaftTimeout",
        "_SyncObj__onBecomeLeader",
        "_SyncObj__setState",
    }
