"""Simulated clients: they append, read, consume, search, and note what they were told."""
