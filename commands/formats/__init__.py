"""The text formats in which records are imported and exported."""

CHUNK_BYTES = 256 * 1024
"""Size of one read of the input."""
LINE_BYTES_MAX = 16 * 1024 * 1024
