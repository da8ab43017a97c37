"""Read-only inspection of a stopped node's files."""
