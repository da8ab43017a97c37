"""Health checks: `cute doctor` and its relatives."""
