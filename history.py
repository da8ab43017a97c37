"""Clients that also read what `cute history copy` has trimmed. They need the extra `parquet`."""

from .commands.history.replay.client import AsyncHistoryClient, HistoryClient

__all__ = ["AsyncHistoryClient", "HistoryClient"]
