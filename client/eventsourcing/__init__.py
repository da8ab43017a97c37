"""A persistence module for the library `eventsourcing`: its applications keep their events here.

PERSISTENCE_MODULE=cute_logger.client.eventsourcing CUTE_SERVER=localhost:8101
"""

from .aggregates import CuteAggregateRecorder
from .applications import CuteApplicationRecorder, CuteProcessRecorder
from .dcb import CuteDCBRecorder
from .factory import Factory
from .tracking import CuteTrackingRecorder

__all__ = [
    "CuteAggregateRecorder",
    "CuteApplicationRecorder",
    "CuteDCBRecorder",
    "CuteProcessRecorder",
    "CuteTrackingRecorder",
    "Factory",
]
