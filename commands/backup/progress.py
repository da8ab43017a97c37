"""The progress of long work, in bytes."""

from typing import Final, Protocol


class Progress(Protocol):
    """The receiver of a backup's or restore's progress, such as a bar on a terminal."""

    def begin(self, total: int) -> None:
        """Set the bytes of the current phase."""
        return

    def restart(self, title: str, total: int) -> None:
        """Begin the next phase of the work, at zero bytes."""
        return

    def advance(self, size: int) -> None:
        """Count `size` more bytes as done."""
        return


class _NullProgress(Progress):
    pass


NO_PROGRESS: Final[Progress] = _NullProgress()
