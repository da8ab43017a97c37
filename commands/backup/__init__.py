"""Backups, the archive and restores. Nothing here prints or parses arguments."""
