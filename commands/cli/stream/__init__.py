"""`cute stream` and `cute index`."""
