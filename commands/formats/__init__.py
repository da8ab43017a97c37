"""Detection and parsing of the text formats from which records are imported."""

CHUNK_BYTES = 256 * 1024
"""Size of one read of the input."""
LINE_BYTES_MAX = 16 * 1024 * 1024
