"""Opening of new files while a backlog or an outage holds up their sender."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from .files import Listed, LogFile

WATCH_S: Final = 0.5


class Watcher:
    """A thread that opens files, so that they remain readable if rotation deletes them."""

    def __init__(
        self,
        unopened: Callable[[], Iterable[tuple[tuple[int, int], Listed]]],
        room: Callable[[], int],
    ) -> None:
        """`unopened` lists the files that the sender lacks; `room` is how many more may be open."""
        self._unopened, self._room = unopened, room
        self._files: dict[tuple[int, int], LogFile] = {}
        self.lock = threading.RLock()
        """Held while files are listed and opened."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        done = threading.Event()
        thread = threading.Thread(target=self._watch, args=[done], daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def take(self) -> list[LogFile]:
        """Return the files that were opened. The caller must close them."""
        with self.lock:
            files, self._files = self._files, {}
        return [*files.values()]

    def _watch(self, done: threading.Event) -> None:
        cost_s = 0.0
        while not done.wait(max(WATCH_S, 20 * cost_s)):  # at most 5% of a core
            used_s = time.thread_time()
            self._open_new()
            cost_s = time.thread_time() - used_s

    def _open_new(self) -> None:
        with self.lock:
            for key, listed in self._unopened():
                if key not in self._files and len(self._files) < self._room():
                    with suppress(OSError):
                        self._files[key] = LogFile(key, listed, keeps_open=True)
