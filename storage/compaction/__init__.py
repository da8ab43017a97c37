"""Compaction: rewrite segments without the records that newer ones replace."""
