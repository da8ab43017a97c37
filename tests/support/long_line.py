"""Forward frames between two tap devices with a delay, to simulate a link between sites.

    python long_line.py TAP TAP SECONDS [BYTES_PER_SECOND]

It needs no netem. With frames of 64 KB it takes a few percent of a core at 10 MB/s.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count
from math import inf

TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x1002
FRAMES_MAX = 10_000
"""Maximum number of frames in flight; further ones are dropped, as by a router."""
TICK_S = 0.01
"""Interval at which a link with a rate moves its frames, which saves CPU time."""
QUEUE_S = 0.1
"""Longest wait of a frame for a link with a rate; a frame that would wait longer is dropped."""


def attach(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
    return tap


def waiting_frames(tap: int) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield os.read(tap, 1 << 16)


def relay(one: int, other: int, delay_s: float, bytes_per_s: float = inf) -> None:
    across = {one: other, other: one}
    free_at = dict.fromkeys(across, 0.0)
    under_way: list[tuple[float, int, int, bytes]] = []
    numbers = count()
    while True:
        since = time.monotonic()
        if not under_way:
            select.select([one, other], [], [])
            since = time.monotonic()
        elif bytes_per_s == inf:
            select.select([one, other], [], [], max(0.0, under_way[0][0] - since))
        else:
            time.sleep(TICK_S)
        now = time.monotonic()
        for tap, target in across.items():
            for frame in waiting_frames(tap):
                if len(under_way) < FRAMES_MAX and free_at[tap] < now + QUEUE_S:
                    # The link was free while this program waited for a processor.
                    free_at[tap] = max(free_at[tap], since) + len(frame) / bytes_per_s
                    due = max(free_at[tap], now) + delay_s
                    heappush(under_way, (due, next(numbers), target, frame))
        while under_way and under_way[0][0] <= time.monotonic():
            with suppress(OSError):
                os.write(*heappop(under_way)[2:])


if __name__ == "__main__":
    relay(attach(sys.argv[1]), attach(sys.argv[2]), *map(float, sys.argv[3:]))
