"""Replicated state of the global order: removed records, and groups' positions."""
