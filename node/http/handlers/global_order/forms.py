"""The formats of a page of the global order that the route's description names."""

from cute_logger.node.requests.reads.log_forms import LOG, LogPage, PackedLogRecord, TextLogRecord

__all__ = ["LOG", "LogPage", "PackedLogRecord", "TextLogRecord"]
