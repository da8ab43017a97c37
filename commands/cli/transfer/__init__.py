"""`cute import` and `cute export`."""
