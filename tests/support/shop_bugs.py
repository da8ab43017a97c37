"""Bugs to plant in a copy of `examples/shop`, for its failover tests and the simulator to find."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

SHOP: Final = Path(__file__).parents[2] / "examples" / "shop"
_REPORT_UNKNOWN: Final = (
    'raise HTTPException(504, "the order may have been placed: repeat this request") from None'
)


@dataclass(frozen=True)
class Bug:
    """A replacement in one file of the shop."""

    file: str
    correct: str
    wrong: str
    test: str
    """The test in the shop's `test_failover.py` that fails for it."""


BUGS: Final = {
    "retry-without-key": Bug(
        "web.py",
        ", idempotency_key=order_id",
        "",
        "test_repeated_order_is_stored_once",
    ),
    "unknown-as-failure": Bug(
        "web.py",
        _REPORT_UNKNOWN,
        'raise HTTPException(503, "this request placed no order") from None',
        "test_stored_order_is_not_reported_as_failed",
    ),
    "unknown-as-success": Bug(
        "web.py",
        _REPORT_UNKNOWN,
        "return order",
        "test_lost_order_is_not_confirmed",
    ),
    "stale-read": Bug(
        "web.py",
        ", after=index",
        "",
        "test_customer_sees_own_order_at_another_web_worker",
    ),
    "commit-before-effect": Bug(
        "mailer.py",
        "send_mail(job.record)",
        "jobs.transact(job, []); send_mail(job.record)",
        "test_crash_of_the_mailer_loses_no_mail",
    ),
    # It trusts the lease, and reads the offset once per turn: that is correct under any crash.
    "replaced-consumer": Bug(
        "projection.py",
        "expected = next_offset(db)",
        "expected = max(start, record.offset)",
        "test_replaced_projection_counts_nothing_twice",
    ),
}
"""Five kinds of bugs; an unknown outcome can be mistaken in two ways."""


def copy_shop(folder: Path, *bugs: str) -> Path:
    """Copy the shop into `folder`, plant the named bugs, and return the copy's path."""
    copy = folder / "shop"
    copy.mkdir(parents=True)
    for source in SHOP.glob("*.py"):
        shutil.copy(source, copy)
    for name in bugs:
        bug = BUGS[name]
        text = (copy / bug.file).read_text()
        assert text.count(bug.correct) == 1, f"{name} no longer fits {bug.file}"
        (copy / bug.file).write_text(text.replace(bug.correct, bug.wrong))
    return copy
