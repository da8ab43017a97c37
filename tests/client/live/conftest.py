"""The tests of this folder use real nodes instead of scripted ones."""

from functools import partialmethod

import pytest

from cute_logger.client import AsyncClient

from ...node.conftest import (  # noqa: F401
    bare_node,
    cluster,
    joining,
    node,
    start_node,
    undocumented,
    untimed_doctor,
    untimed_searches,
)


@pytest.fixture(params=["stream", "topic"])
def form(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run a test with the consumers and workers of one stream, and with those of a whole topic.

    With the indirect parameter "log", `consume` returns a consumer of the global order. Each form
    applies to both clients, because the blocking one calls `AsyncClient`.
    """
    if request.param == "topic":
        for name in "consume", "work":
            method = partialmethod(getattr(AsyncClient, name), partition="all")
            monkeypatch.setattr(AsyncClient, name, method)
    elif request.param == "log":
        monkeypatch.setattr(AsyncClient, "consume", AsyncClient.consume_log)
    return request.param
