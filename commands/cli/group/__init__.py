"""`cute group`."""
