"""The clock for leases, which expire also while this machine sleeps."""

from __future__ import annotations

from .platforms import uptime_s as uptime_s
