"""The time that the error of a trimmed topic names is right for all its partitions."""

from __future__ import annotations

import pytest

from cute_logger.client import Gap
from cute_logger.common.moments import moment_text
from support.command import cute_here

from .test_trimmed_ranges import BASE, HOUR, fill, listed, log  # noqa: F401

WHOLE_FROM = BASE + 23 * HOUR + 1


async def test_error_names_the_latest_trim_of_any_partition(node, log) -> None:  # noqa: F811
    await log.create_stream("s", partitions=3)
    for number, first_hour in enumerate([0, 20, 10]):
        await fill(log, f"s@{number}", range(first_hour, first_hour + 10))
    for read in [
        lambda: log.count("s", from_time=BASE),
        lambda: log.query("s", [], from_time=BASE),
        lambda: log.read("s", from_time=BASE),
        lambda: listed(log.read_iter("s", from_time=BASE)),
    ]:
        with pytest.raises(Gap) as caught:
            await read()
        assert caught.value.facts["trimmed_until"] == WHOLE_FROM
    for command in "count", "read":
        words = command, "s", "--from", moment_text(BASE), "--server", node.config.http_url
        assert moment_text(WHOLE_FROM, exact=True) in (await cute_here(*words)).stderr
    with pytest.raises(Gap) as caught:
        await log.count("s@0", from_time=BASE)
    assert caught.value.facts["trimmed_until"] == BASE + 3 * HOUR + 1
