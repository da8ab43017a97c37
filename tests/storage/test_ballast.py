"""The ballast, when several threads find the disk full at once."""

from __future__ import annotations

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from cute_logger.storage.folder.ballast import STEP_BYTES, BallastFiles
from cute_logger.storage.folder.data_folder import BALLAST_NAME
from support.waiting import DEADLINE_S

THREADS = 4


@pytest.mark.parametrize("function", ["pwritev", "mkdir"])
def test_threads_share_the_space_that_one_of_them_frees(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, function: str
) -> None:
    ballast, files = tmp_path / BALLAST_NAME, BallastFiles(str(tmp_path))
    ballast.write_bytes(bytes(2 * STEP_BYTES))
    real, together = getattr(os, function), threading.Barrier(THREADS)
    failed_threads = set[int]()

    def on_full_disk(*arguments, **options):
        if ballast.stat().st_size < 2 * STEP_BYTES:
            return real(*arguments, **options)
        if threading.get_ident() not in failed_threads:
            failed_threads.add(threading.get_ident())
            together.wait(DEADLINE_S)
        raise OSError(errno.ENOSPC, "No space left on device")

    def write(number: int) -> None:
        files.make_folder(f"{tmp_path}/{number}")
        with closing(files.open(f"{tmp_path}/{number}/piece", create=True)) as file:
            file.write_at(0, [b"a", b"b"])

    with monkeypatch.context() as patches, ThreadPoolExecutor(THREADS) as threads:
        patches.setattr(os, function, on_full_disk)
        list(threads.map(write, range(THREADS)))
    assert [path.read_bytes() for path in tmp_path.glob("*/piece")] == [b"ab"] * THREADS
    assert ballast.stat().st_size == STEP_BYTES
