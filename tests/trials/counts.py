"""Count what one small append makes the nodes and the client do, through each door.

    python -m trials.counts [--appends 400]

Python calls, system calls, wake-ups of threads and messages between nodes move less with the
machine and the day than times do; other work there still adds to them. Of three nodes, 1 KB at a
time, once plain and once with TLS and a token. Needs strace; three minutes. Writes
`build/trials/counts.md`.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from dataclasses import asdict
from pathlib import Path

from trials.tools import report
from trials.tools.counting import DOORS, Counts, count, why_not
from trials.tools.svg import number

HEADINGS = ("", "Python calls", "system calls", "wake-ups", "messages", "the most frequent ones")
NAMED = 6


def row(name: str, counts: Counts) -> list[str]:
    frequent = sorted(counts.system_calls.items(), key=lambda each: -each[1])[:NAMED]
    return [
        name,
        f"{counts.calls:.0f}",
        f"{sum(counts.system_calls.values()):.1f}",
        f"{counts.wake_ups:.1f}",
        f"{counts.messages:.1f}",
        ", ".join(f"{call} {number(times)}" for call, times in frequent),
    ]


async def main(appends: int) -> dict[str, dict[str, Counts]]:
    """Return the counts of each process, by the title of what was counted."""
    found = {}
    for is_secure in (False, True):
        for door in DOORS:
            with tempfile.TemporaryDirectory() as folder:
                title = f"{door}, TLS and a token" if is_secure else door
                found[title] = await count(Path(folder), door, appends, is_secure=is_secure)
    return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--appends", type=int, default=400, help="after each other, in each count")
    parser.add_argument(
        "--results", type=Path, default=report.RESULTS, help="where the report goes"
    )
    arguments = parser.parse_args()
    reason = why_not()
    if reason is not None:
        parser.error(reason)
    found = asyncio.run(main(arguments.appends))
    text = "# What one small append makes everybody do\n\n`make counts`; three nodes, 1 KB each.\n"
    raw = {}
    for title, counts in found.items():
        raw[title] = {name: asdict(each) for name, each in counts.items()}
        text += f"\n## By {title}\n\n{report.table(HEADINGS, map(row, counts, counts.values()))}"
    path = report.write(arguments.results, "counts", text, raw, {})
    print(path.read_text())
