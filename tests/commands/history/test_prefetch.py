"""The budget of a replay's reads ahead."""

from __future__ import annotations

import threading
from contextlib import closing

import pytest

from cute_logger.commands.backup.location import READ_AHEAD_BYTES
from cute_logger.commands.history.replay.prefetch import Prefetcher
from support.waiting import DEADLINE_S, until_blocking


def test_read_can_be_collected_on_a_thread_that_submit_waits_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`submit` waits until a new thread has started, and the collector may run on that thread."""
    with closing(Prefetcher()) as prefetcher:
        held = [prefetcher.submit(bytes, READ_AHEAD_BYTES // 2)]
        held[0].result()
        prefetcher._pool.submit(bytes).result()  # the pool has dropped its reference
        collector, submit = threading.Thread(target=held.clear), prefetcher._pool.submit

        def submit_after_a_collection(read):
            collector.start()
            collector.join(DEADLINE_S / 10)
            assert not collector.is_alive()
            return submit(read)

        with monkeypatch.context() as patch:
            patch.setattr(prefetcher._pool, "submit", submit_after_a_collection)
            assert prefetcher.submit(bytes) is not None
        until_blocking(lambda: prefetcher.submit(bytes, READ_AHEAD_BYTES // 2))
