"""Producers: records are collected into batches, several of which are in flight at once."""
