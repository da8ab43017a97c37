"""A deterministic simulator: whole clusters in one process, on a virtual clock, network and disk.

It runs the product's own code, from `RaftCore` down to the bytes of the segment files; only
asyncio, sockets, threads and the operating system's disk are replaced. One seed is one run, byte
for byte, so every failure can be replayed in a debugger.

Read from the bottom: `world` (clock, disk, network, and a node's process), `checks` (what must
never happen), `cluster`, `clients` and `faults`, and `runner`, which plays one seed of a mode.
"""
