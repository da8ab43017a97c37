"""The simulated world: clocks, disks, the network, and the nodes."""
