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


@pytest.fixture(params=[None, "all"], ids=["stream", "topic"])
def partition(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str | None:
    """Run a test with each default of `partition`, which selects the class of consumer or worker.

    It applies to both clients, because the blocking one calls `AsyncClient`.
    """
    for name in "consume", "work":
        method = partialmethod(getattr(AsyncClient, name), partition=request.param)
        monkeypatch.setattr(AsyncClient, name, method)
    return request.param
