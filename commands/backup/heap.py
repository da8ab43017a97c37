"""The C library's heap in a process whose threads take turns at large files."""

from __future__ import annotations

from typing import Final

from cute_logger.replication.runtime.platforms import limit_heap_blocks, use_one_heap

_MAPPED_BYTES_MIN: Final = 4 << 20
"""Size from which a block is returned to the system when it is freed: less than a full piece, and
more than most batches, whose copies would each cost page faults.
"""


def reuse_freed_memory() -> None:
    """Keep the process's memory near that of the files in use. Call it before starting threads.

    `read_ahead` bounds the bytes in use, but glibc would keep the freed pieces of each of its
    threads in a heap of their own. The options apply to the whole process, so only a command may
    set them.
    """
    use_one_heap()
    limit_heap_blocks(_MAPPED_BYTES_MIN)
