"""The command `cute certs`."""
