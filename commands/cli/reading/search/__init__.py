"""The commands `cute search` and `cute get`."""
