"""Periodic removal of what has expired, and accounting of the state's memory."""
