"""Traces of finished requests: the table of clients, counts of refusals, and the request log."""
