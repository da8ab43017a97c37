"""The commands that print records: `read`, `tail`, `get`, `search` and `count`."""
