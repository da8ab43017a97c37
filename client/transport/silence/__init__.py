"""Attempts that get no response: copies, more time, and the likely cause."""
