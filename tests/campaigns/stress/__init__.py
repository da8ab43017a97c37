"""Changed tests under stalls and with lagging followers: `make stress`."""
