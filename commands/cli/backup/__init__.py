"""`cute backup`: creating, verifying and restoring backups."""
