"""Readers that ask for missed tombstones, in a cluster that does not record them."""

from __future__ import annotations

from dataclasses import replace

from ..errors import InvalidRequest, Refused
from ..global_order.options import LogOptions
from ..parameters.arguments import checked_patterns


def without_tombstones(options: LogOptions, refusal: Refused) -> LogOptions | None:
    """Return the options with which to go on if `refusal` concerns `tombstones`; else None.

    Raises InvalidRequest if the reader cannot do without them.
    """
    is_refused = isinstance(refusal, InvalidRequest) and refusal.facts.get("field") == "tombstones"
    if not (is_refused and options.needs_tombstones):
        return None
    if options.needs_tombstones == "if_known":
        return replace(options, needs_tombstones=False)
    raise InvalidRequest(
        f"a cursor or a table of {checked_patterns(options.streams)} needs feature level 11, at"
        " which nodes report missed tombstones: finish the upgrade of the cluster",
        facts={"reason": "feature_level"},
    ) from None
