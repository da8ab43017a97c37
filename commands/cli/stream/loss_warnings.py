"""The warnings about lost records, which a dry run, a prompt and the change itself all print."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Final

from ....common.moments import moment_text
from ....common.units import approx_duration, count_text
from ..shared.changes import print_note

if TYPE_CHECKING:
    from ...admin.losses import Loss

GROUPS_SHOWN: Final = 50
"""Most groups that text output names for one stream."""


def note_cut_off(timestamp: int) -> None:
    """Print a time as a date and as an age, so that a wrong unit or year stands out."""
    age_ms = max(0, time.time_ns() // 1_000_000 - timestamp)
    print_note(f"the cut-off is {moment_text(timestamp)}, {approx_duration(age_ms)} ago")


def warn_of_losses(losses: Mapping[str, Loss]) -> None:
    """Print how much each stream loses, what that destroys, and what could not be checked."""
    for name, loss in losses.items():
        if loss.records:
            print_note(f"{name} {summary_text(loss)}")
        warn_of_consequences(name, loss)
    note_unchecked(subject for loss in losses.values() for subject in loss.unchecked)


def warn_of_consequences(name: str, loss: Loss) -> None:
    texts = [_state_text(name, loss)] if loss.state else []
    texts += _group_texts(loss.at_risk, _risk_text)
    texts += _group_texts(loss.open_jobs, _jobs_text)
    if loss.dead_letters:
        texts.append(f"up to {count_text(loss.dead_letters, 'open dead letter')} will be lost")
    texts += [
        f"its jobs have {count_text(count, 'open dead letter')} in {stream}, with copies of the"
        " records that this does not remove"
        for stream, count in Counter(loss.letters_elsewhere).most_common(GROUPS_SHOWN)
    ]
    for text in texts:
        print_note(f"warning: {name}: {text}")


def note_unchecked(subjects: Iterable[str]) -> None:
    for subject in sorted({*subjects}):
        print_note(f"could not check {subject}")


def summary_text(loss: Loss) -> str:
    """Return a predicate such as `loses 4 of 8 records; group g has not read 3 of them`."""
    whole = count_text(loss.total, "record")
    if loss.partitions:
        whole += f" in {', '.join(loss.partitions)}"
    share = f"{_qualifier(loss)}{loss.records} of {whole}"
    if not loss.is_exact:
        share += " (an estimate)"
    elif loss.records == loss.total:
        share += ", which is all of them"
    return "; ".join([f"loses {share}", *unread_texts(loss)])


def loss_text(loss: Loss) -> str:
    return _qualifier(loss) + count_text(loss.records, "record")


def unread_texts(loss: Loss) -> list[str]:
    return _group_texts(loss.unread, lambda count: f"has not read {count} of them")


def open_jobs_text(count: int) -> str:
    return f"up to {count_text(count, 'open job')}, including delayed ones"


def loss_fields(loss: Loss) -> dict[str, object]:
    fields = asdict(loss)
    del fields["groups"]
    return fields


def _qualifier(loss: Loss) -> str:
    if loss.is_exact:
        return ""
    return "up to " if loss.is_upper_bound else "about "


def _group_texts(counts: Mapping[str, int], predicate: Callable[[int], str]) -> list[str]:
    """Return a sentence for each group, the largest count first."""
    largest = Counter(counts).most_common(GROUPS_SHOWN)
    texts = [f"group {group} {predicate(count)}" for group, count in largest]
    if omitted := len(counts) - len(largest):
        texts.append(f"and {count_text(omitted, 'more group')}")
    return texts


def _risk_text(count: int) -> str:
    return f"has {count_text(count, 'unread record')} at risk, since record sizes may differ"


def _jobs_text(count: int) -> str:
    return f"loses {open_jobs_text(count)}; for workers, the unread count is an upper bound"


def _state_text(name: str, loss: Loss) -> str:
    if loss.state == "eventsourcing":
        return "it belongs to an eventsourcing application, which needs all of its events"
    text = "it is compacted, so keys without a later record lose their current values"
    if name.endswith(".positions"):
        text += "; without its positions, `cute ship` sends files again"
    return text
