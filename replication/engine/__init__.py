"""A node's main loop: each turn makes waiting commands one entry, one write and one send."""
