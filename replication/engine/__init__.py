"""A node's main loop: each iteration makes waiting commands one entry, one write and one send."""
