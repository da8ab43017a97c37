"""Transfers and failovers over slow links."""
