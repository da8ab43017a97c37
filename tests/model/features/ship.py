"""`cute ship`: a file that grows and rotates, the output of containers, and the journal."""

from __future__ import annotations

import json
from datetime import UTC, datetime

from support.journal_files import WRITER, JournalFiles
from support.log_files import ROTATIONS, rotate, rotate_to, write

from ..contents import EPOCH_MS, SPAN_MS
from ..model import Content, Partition, each_to, require
from ..run import Run, operation
from .streams import delete


async def _create_positions(run: Run, partition: Partition) -> Partition:
    name = f"{partition.stored.replace('@', '.at.')}.positions"
    if run.model.topic(name):  # restored from a backup
        await delete(run, name)
    await run.create(name, {"cleanup.policy": "compact"})
    (kept,) = run.model.topic(name)
    return kept


async def _appended(run: Run, partition: Partition) -> list[Content]:
    """Return the records that the model lacks."""
    await run.applied_index()
    return [
        Content(each.key, each.value, tuple(each.headers.items()), each.timestamp)
        for each in await run.log.read(partition.name, partition.end)
    ]


@operation()
async def ship_file(run: Run) -> None:
    partition = await run.partition(lambda each: not each.compacts)
    path, choose = run.folder / f"ship-{len(run.steps)}" / "app.log", run.random.choice
    path.parent.mkdir()
    kept, sent_bytes = await _create_positions(run, partition), 0
    options = ["--host=h", "--field=service=shop", "--pattern=ü (?P<mood>.)"]
    for is_rotated in (False, choose([False, True])):
        contents = []
        for _ in range(choose([1, 3, 35])):
            seconds = (EPOCH_MS + run.random.randrange(SPAN_MS)) // 1000
            at = f"{datetime.fromtimestamp(seconds, UTC):%FT%TZ}"
            (text,) = write(path, [f"{at} ERROR ü 😀" + choose(["", "\n\tat Cart.pay"])])
            line = {"time": at, "level": "ERROR", "message": text, "host": "h", "file": str(path)}
            line |= {"mood": "😀", "service": "shop"}
            value = json.dumps(line, ensure_ascii=False, separators=(",", ":")).encode()
            contents.append(Content(None, value, (("level", "ERROR"),), seconds * 1000))
        if is_rotated and choose([False, True]):
            name = "earlier" if sent_bytes >= 1024 else "app__2026-01-31.log"
            rotate_to(path, name, choose(ROTATIONS))
        elif is_rotated:
            rotate(path, choose([False, True]), choose([False, True]))
        await run.cute("ship", partition.name, path, *options)
        sent_bytes = path.stat().st_size
        run.model.write([*each_to(kept, await _appended(run, kept)), *each_to(partition, contents)])
    await delete(run, kept.name)  # or other operations would write to it


@operation()
async def ship_compose_output(run: Run) -> None:
    """Send a traceback, and between its lines the requests of another container."""
    partition = await run.partition(lambda each: not each.compacts)
    seconds = (EPOCH_MS + run.random.randrange(SPAN_MS)) // 1000
    at = f"{datetime.fromtimestamp(seconds, UTC):%FT%T}"
    trace = ["ERROR ü", "shop.EmptyException: 😀", "\tat Cart.pay"]
    request = 'INFO:     ::1:5000 - "GET /cart HTTP/1.1" 502'

    def content(service: str, level: str, text: str, fields: dict[str, object]) -> Content:
        line = {"time": f"{at}Z", "level": level, "message": text, "host": "h", **fields}
        line |= {"service": service, "container.name": f"{service}-1"}
        value = json.dumps(line, ensure_ascii=False, separators=(",", ":")).encode()
        return Content(None, value, (("level", level),), seconds * 1000)

    lines = [f"shop-1  | {at}.000000000Z {text}" for text in trace]
    contents = [
        content("shop", "ERROR", "\n".join(trace), {"exception.type": "shop.EmptyException"})
    ]
    fields = {"status": 502, "method": "GET", "path": "/cart", "client.address": "::1"}
    for _ in range(run.random.choice([1, 3, 35])):
        lines.insert(run.random.randint(1, len(lines)), f"web-1   | {at}.000000000Z {request}")
        contents.append(content("web", "INFO", request, fields))
    await run.cute(
        "ship", partition.name, "-", "--compose", "--host=h", stdin="\n".join(lines).encode()
    )
    run.model.write(each_to(partition, contents))


@operation()
async def ship_container_logs(run: Run) -> None:
    """Send exceptions with messages of several lines, from one container or interleaved pods."""
    partition = await run.partition(lambda each: not each.compacts)
    seconds = (EPOCH_MS + run.random.randrange(SPAN_MS)) // 1000
    at = f"{datetime.fromtimestamp(seconds, UTC):%FT%T}"
    trace = ["ERROR ü", "Traceback (most recent call last):", '  File "a.py"', "ValueError: 😀"]
    trace += [f"row {number}" for number in range(run.random.choice([1, 3, 15]))]
    prefixes = []
    contents = []
    for pod in run.random.choice([[None], ["web-0", "web-1"]]):
        prefixes.append(f"[pod/{pod}/shop] " if pod else "")
        line = {"time": f"{at}Z", "level": "ERROR", "message": "\n".join(trace), "host": "h"}
        line["exception.type"] = "ValueError"
        if pod:
            line |= {"service": "shop", "container.name": "shop", "k8s.pod.name": pod}
        value = json.dumps(line, ensure_ascii=False, separators=(",", ":")).encode()
        contents.append(Content(None, value, (("level", "ERROR"),), seconds * 1000))
    output = "".join(f"{prefix}{at}.000000000Z {text}\n" for text in trace for prefix in prefixes)
    await run.cute(
        "ship", partition.name, "-", "--container-logs", "--host=h", stdin=output.encode()
    )
    run.model.write(each_to(partition, contents))


@operation()
async def ship_journal(run: Run) -> None:
    if not WRITER:
        return
    name = f"journal-{len(run.steps)}"
    await run.create(name, {})
    (partition,) = run.model.topic(name)
    kept, files = await _create_positions(run, partition), JournalFiles(run.folder / name)
    files.us = (EPOCH_MS + 5000) * 1000
    for batch in range(2):
        texts = []
        for host in range(1, run.random.choice([2, 3])):
            lines = [f"ERROR: ü {host}.{batch}.{n}" for n in range(run.random.choice([1, 5]))]
            files.write_as(host, *lines, late_s=host)
            texts += lines
        await run.cute("ship", name, "--journal", "--directory", files.folder)
        contents = await _appended(run, partition)  # journalctl orders fields at random
        stored = [json.loads(each.value)["message"] for each in contents]
        stored.sort(key=lambda each: each.partition(".")[0])  # only a host's order is fixed
        require(stored == texts, f"expected the entries {texts}, got {stored}")
        run.model.write([*each_to(kept, await _appended(run, kept)), *each_to(partition, contents)])
    await delete(run, kept.name)


@operation(weight=0.5)
async def ship_unseen_rotations(run: Run) -> None:
    """Ship a log that rotates twice between two runs, and whose lines have an invalid byte."""
    partition = await run.partition(lambda each: not each.compacts)
    path = run.folder / f"ship-{len(run.steps)}" / "app.log"
    path.parent.mkdir()
    kept, method = await _create_positions(run, partition), run.random.choice(ROTATIONS)
    contents = []
    for generation in range(3):
        seconds = (EPOCH_MS + run.random.randrange(SPAN_MS)) // 1000
        at = f"{datetime.fromtimestamp(seconds, UTC):%FT%TZ}"
        text = f"{at} ERROR {generation} {'x' * run.random.choice([1, 1024])} caf"
        path.write_bytes(text.encode() + b"\xe9\n")
        line = {"time": at, "level": "ERROR", "message": rf"{text}\xe9", "recoded": True}
        value = json.dumps(line | {"host": "h", "file": str(path)}, separators=(",", ":")).encode()
        contents.append(Content(None, value, (("level", "ERROR"),), seconds * 1000))
        if generation != 1:
            await run.cute("ship", partition.name, path, "--host=h")
            positions = await _appended(run, kept)
            run.model.write([*each_to(kept, positions), *each_to(partition, contents)])
            contents = []
        date = "01-31-2026-" if method == "copytruncate" else ""  # a short plain copy needs one
        rotate_to(path, f"app-{date}{generation}.log", method)
    await delete(run, kept.name)
