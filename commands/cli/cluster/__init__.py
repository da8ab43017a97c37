"""`cute cluster` and `cute clients`."""
