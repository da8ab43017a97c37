"""Compare two builds: run one load on each in turn, and pair the results.

Both builds get this checkout's load. Only the package `cute_logger` differs, in the load's own
process and in every process that it starts, so the other checkout needs no environment.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import mkdtemp

from benchmarks.tools.trial import Trial

ROOT = Path(__file__).resolve().parents[3]
OURS, THEIRS = "this checkout", "the other"
Medians = Mapping[str, float]
"""The median of one run's rounds, by the name of the figure."""


def compare(trial: Trial, words: Sequence[str], other: Path, turns: int) -> None:
    """Run the load and options in `words` on this checkout and on `other`, `turns` times each.

    The builds alternate in going first, since a machine's speed drifts. Only this checkout has to
    keep the load's bounds.
    """
    builds = {THEIRS: other, OURS: ROOT}
    trial.remark(f"Compared with `{other}`. A ratio is ours to theirs, within one turn.")
    for turn in range(1, turns + 1):
        found = {}
        for build in builds if turn % 2 else reversed(builds):
            print(f"Turn {turn} of {turns}: {builds[build]}", flush=True)
            found[build], has_passed = _run(words, builds[build], trial.folder)
            failure = f"{build} failed the load in turn {turn}; that run's report says why"
            if build == OURS:
                trial.expect(has_passed, failure)
            elif not has_passed:
                trial.remark(f"{failure.capitalize()}.")
        note_turn(trial, found[OURS], found[THEIRS])


def note_turn(trial: Trial, ours: Medians, theirs: Medians) -> None:
    """Record each figure of both builds, with the ratio of ours to theirs where there is one."""
    for name in {**ours, **theirs}:
        cells = {
            build: each[name] for build, each in ((OURS, ours), (THEIRS, theirs)) if name in each
        }
        if name in ours and theirs.get(name):
            cells["ratio"] = ours[name] / theirs[name]
        trial.note(name, cells)


def _link(package: Path, build: Path) -> None:
    """Make `package` import a checkout. One without `commands/` has those modules in `node/`."""
    package.mkdir()
    parts = {"commands": build / "node"} | {each.name: each for each in build.iterdir()}
    for name, target in parts.items():
        (package / name).symlink_to(target)


def _run(words: Sequence[str], build: Path, data: Path) -> tuple[Medians, bool]:
    """Run the load once on a checkout; return its results, and whether it kept its bounds."""
    folder = Path(mkdtemp(dir=data))
    _link(folder / "cute_logger", build)
    folders = f"--data={data}", f"--results={folder}"
    done = subprocess.run(
        [sys.executable, "-P", "-m", "benchmarks", *words, *folders],
        env=os.environ | {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT / 'tests'}"},
        check=False,
    )
    if not (results := folder / f"{words[0]}.json").exists():
        raise SystemExit(f"the load did not finish on {build}; its error is above")
    medians = {
        f"{row}: {column}" if column else row: statistics.median(rounds)
        for row, columns in json.loads(results.read_text()).items()
        for column, rounds in columns.items()
    }
    return medians, done.returncode == 0
