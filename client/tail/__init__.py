"""Subscriptions to a stream: its records as they are appended."""
