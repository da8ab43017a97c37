"""Released names of what is now in `common/health/` and `commands/health/`."""

from cute_logger.common.health.availability import tolerable_failures
from cute_logger.common.health.status import quorum_size, voters_of

from ...health.quorum import Verdict, stop_verdict

__all__ = ["Verdict", "quorum_size", "stop_verdict", "tolerable_failures", "voters_of"]
