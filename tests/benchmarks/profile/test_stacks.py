"""Attributing the profiler's stack samples to layers."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

from benchmarks.profile import stacks

ROOTS = {"/x/cute_logger/node/": "cute/node/", "/x/cute_logger/storage/": "cute/storage/"}
HTTP = "handle (/lib/aiohttp/web.py:1)"
CHECK = "append (/x/cute_logger/node/http/records.py:5)"


def test_the_innermost_frame_of_a_layer_decides() -> None:
    assert stacks.place_of([HTTP, CHECK], ROOTS).layer == "check and pack"
    assert stacks.place_of([CHECK, HTTP], ROOTS).layer == "HTTP (aiohttp)"


def test_every_layer_of_ours_has_a_module() -> None:
    root = Path(__file__).parents[3]
    packages = ("client", "node", "replication", "storage")
    paths = [
        f"cute/{each.relative_to(root)}" for at in packages for each in (root / at).rglob("*.py")
    ]
    patterns = [pattern for _, pattern in stacks.LAYERS if pattern.startswith("cute/")]
    assert not [each for each in patterns if not any(re.search(each, path) for path in paths)]


def test_standard_library_time_is_attributed_to_its_caller() -> None:
    stack = [CHECK, "loads (/usr/lib/python3.11/json/__init__.py:9)", "encode"]
    assert stacks.place_of(stack, ROOTS).layer == "check and pack"


def test_shared_code_is_attributed_to_the_calling_layer() -> None:
    stack = [CHECK, "encode_records (/x/cute_logger/storage/batches/record.py:2)"]
    assert stacks.place_of(stack, ROOTS).layer == "check and pack"


def test_loop_only_stack_is_attributed_to_the_loop() -> None:
    assert stacks.place_of(["run (/usr/lib/asyncio/runners.py:1)"], ROOTS).layer == stacks.LOOP


def test_samples_are_counted_by_function_and_layer() -> None:
    raw = f"{HTTP};{CHECK} 3\n{HTTP} 2\nrun (/usr/lib/asyncio/runners.py:1) 1\n{CHECK} 4\n"
    counts = stacks.places_in(raw, ROOTS)
    expected = {
        stacks.Spot("check and pack", "http/records.append"): 7,
        stacks.Spot("HTTP (aiohttp)", "aiohttp/web.handle"): 2,
        stacks.Spot(stacks.LOOP, stacks.LOOP): 1,
    }
    assert counts == Counter(expected)


def test_loop_time_is_split_by_samples_and_thread_time_is_kept() -> None:
    before = stacks.ThreadTimes({7: 1.0, 8: 0.5}, {7: 0.25, 8: 0.0})
    after = stacks.ThreadTimes({7: 3.0, 8: 1.0, 9: 0.5}, {7: 0.75, 8: 0.25, 9: 0.0})
    names = {7: "MainThread", 8: "wal"}
    samples = Counter({stacks.Spot("Raft", "a.b"): 3, stacks.Spot("apply", "c.d"): 1})
    profile = stacks.split_up(7, before, after, names, samples)
    assert profile.seconds == {
        "Raft": 1.5,
        "apply": 0.5,
        stacks.SYSTEM: 0.5,
        "thread wal": 0.75,
        "thread ?": 0.5,
    }
    assert profile.functions == {"a.b": 1.5, "c.d": 0.5}
    assert profile.cpu_s == 3.75
