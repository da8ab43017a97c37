"""Simulated clients: they append, read, consume and search, and record the responses."""
