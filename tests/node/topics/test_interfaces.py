"""Every method, route and command that takes a stream covers a topic, or signals that it does not.

Each form in the tables runs on a topic of its own, which librdkafka has written.
"""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.client import partitions
from support.waiting import DEADLINE_S

from .command_rows import COMMANDS, commands_with_a_stream
from .method_rows import METHODS, methods_with_a_stream
from .route_rows import ROUTES, routes_with_a_stream
from .rows import Covers, Signals, Topic, create_topics

pytestmark = pytest.mark.slow

TABLES = {"methods": METHODS, "routes": ROUTES, "commands": COMMANDS}


def test_every_interface_has_a_row() -> None:
    assert set(METHODS) == methods_with_a_stream()
    assert set(ROUTES) == routes_with_a_stream()
    assert set(COMMANDS) == set(commands_with_a_stream())


async def check(form: Covers | Signals, topic: Topic, caplog: pytest.LogCaptureFixture) -> None:
    partitions._silenced_streams.clear()
    caplog.clear()
    async with asyncio.timeout(DEADLINE_S):
        result = await form.call(topic)
    warnings = [message for message in caplog.messages if "only the first" in message]
    if isinstance(form, Covers):
        assert not warnings
        assert await form.check(topic, result), result
    else:
        assert form.signal.replace("TOPIC", topic.name) in "\n".join([str(result), *warnings])
        assert "consume_log" not in str(warnings), "a group that switches to it starts over"


@pytest.mark.parametrize("kind", TABLES)
async def test_rows_hold(kind: str, node, log, tmp_path, caplog) -> None:
    table = TABLES[kind]
    forms = [(name, form) for name, row in table.items() if isinstance(row, list) for form in row]
    topics = [Topic(f"{kind}-{n}", node, log, tmp_path / f"topic-{n}") for n in range(len(forms))]
    await create_topics(topics)
    failures = []
    for (name, form), topic in zip(forms, topics, strict=True):
        try:
            await check(form, topic, caplog)
            if kind == "commands":
                assert "only the first" not in caplog.text, "it has the advice for Python"
        except Exception as error:
            failures.append(f"{name}, {type(form).__name__}: {error!r:.500}")
    partitions._silenced_streams.clear()
    assert not failures, "\n".join(failures)
