"""Find records by value: through a secondary index, and by a scan of what it does not cover."""
