"""Encoding and decoding of HTTP bodies, frames and record batches. No I/O."""
