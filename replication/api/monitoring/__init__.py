"""Monitoring of applications: groups and streams by name. Nothing here is stored or replicated."""
