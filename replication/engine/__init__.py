"""A node's main loop: each iteration batches waiting commands into one entry, write and send."""
