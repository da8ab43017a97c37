"""One stream's log of consecutive segments: open, append, read, trim, repair."""
