"""Forward frames between two tap devices with a delay, to simulate a link between sites.

    python long_line.py TAP TAP SECONDS

It needs no netem. With frames of 64 KB it takes a few percent of a core at 10 MB/s.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x1002
FRAMES_MAX = 10_000
"""Maximum number of frames in flight; further ones are dropped, as by a router."""


def attach(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
    return tap


def relay(one: int, other: int, delay_s: float) -> None:
    across, under_way = {one: other, other: one}, deque[tuple[float, int, bytes]]()
    while True:
        wait_s = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for tap in select.select([one, other], [], [], wait_s)[0]:
            frame = os.read(tap, 1 << 16)
            if len(under_way) < FRAMES_MAX:
                under_way.append((time.monotonic() + delay_s, across[tap], frame))
        while under_way and under_way[0][0] <= time.monotonic():
            with suppress(OSError):
                os.write(*under_way.popleft()[1:])


if __name__ == "__main__":
    relay(attach(sys.argv[1]), attach(sys.argv[2]), float(sys.argv[3]))
