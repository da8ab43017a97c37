"""Speed, memory and idle CPU time of `cute ship`."""

from __future__ import annotations

import asyncio
import json
import statistics
import subprocess
import time
from contextlib import suppress

from benchmarks.tools.processes import MIB, cpu_s, read_text
from benchmarks.tools.trial import Trial
from cute_logger.testing.cluster import CUTE, ProcessCluster
from support.log_files import numbered, write

ACCESS = '192.0.2.1 - - [31/Jan/2025:12:00:00 +0000] "GET /item/{} HTTP/1.1" 200 512 "-" "curl/8.5"'


async def ship(
    trial: Trial,
    lines: int = 500_000,
    rounds: int = 5,
    mib: int = 2048,
    seconds: int = 30,
    deleted: int = 10_000,
) -> None:
    """Send text files to one node with `cute ship`, and the same lines with `cute import`.

    Targets: at least half the rate of `cute import`; under 150 MiB for a file of `mib`, with or
    without newlines; under 1 % of a core for following 100 quiet files, and under 2 % after
    `deleted` others were sent and deleted.
    """
    text, export = trial.folder / "app.log", trial.folder / "export"
    write(export, [json.dumps({"value": each}) for each in write(text, numbered(0, lines))])
    write(access := trial.folder / "access.log", [ACCESS.format(each) for each in range(lines)])
    async with ProcessCluster.running(trial.folder / "nodes", count=1) as cluster:

        def start(*words: object) -> subprocess.Popen:
            command = [*CUTE, "--server", cluster.urls[0], *map(str, words)]
            command += ["--create"] * (words[0] == "ship")
            return subprocess.Popen(command, stdout=subprocess.DEVNULL)

        rates: dict[str, list[float]] = {"import": [], "ship": [], "access": []}
        for number in range(rounds):
            await _measure(start("stream", "create", f"import-{number}"))
            for name, path in (("import", export), ("ship", text), ("access", access)):
                command = "import" if name == "import" else "ship"
                elapsed, used, _ = await _measure(start(command, f"{name}-{number}", path))
                rates[name].append(lines / elapsed)
                trial.note(
                    name, {"lines/s": lines / elapsed, "µs of CPU a line": used / lines * 1e6}
                )
        trial.compare("ship", "import")
        theirs, ours, _ = map(statistics.median, rates.values())
        trial.expect(ours >= theirs / 2, "less than half the rate of import")
        block = "".join(f"{each * 10}\n" for each in numbered(0, 2000))[:MIB]
        for name, data in (("lines", block), ("one-line", "x" * MIB)):
            with text.open("w") as file:
                file.writelines([data] * mib)
            *_, peak = await _measure(start("ship", name, text))
            trial.note(f"{mib} MiB, {name}", {"peak MiB": peak})
            trial.expect(peak < 150, "150 MiB or more")
        for number in range(100):
            write(trial.folder / f"{number}.quiet", numbered(number, 10))
        words = ("ship", "quiet", trial.folder / "*.quiet")
        for count, percent_max in ((0, 1), (deleted, 2)):
            jobs = [trial.folder / f"job-{number}x.quiet" for number in range(count)]
            for number, path in enumerate(jobs):
                write(path, [f"{number} is the job that has ended"])
            await _measure(start(*words))
            for path in jobs:
                path.unlink()
            await _measure(start(*words))
            with start(*words, "--follow") as process:
                await asyncio.sleep(10)
                before = cpu_s(process.pid)
                await asyncio.sleep(seconds)
                percent = (cpu_s(process.pid) - before) / seconds * 100
                process.terminate()
            trial.note(f"100 quiet files, {count} deleted", {"% of a core": percent})
            is_met = percent < percent_max and not process.returncode
            trial.expect(is_met, f"{percent_max} % of a core or more")


async def _measure(process: subprocess.Popen) -> tuple[float, float, float]:
    """Wait for a command; return its duration, its CPU time and its peak memory in MiB."""
    began, used, peak = time.monotonic(), 0.0, 0.0
    while process.poll() is None:
        used, status = cpu_s(process.pid), read_text(f"/proc/{process.pid}/status")
        with suppress(IndexError):  # it has just ended
            peak = int(status.partition("VmHWM:")[2].split()[0]) / 1024
        await asyncio.sleep(0.02)
    if process.returncode:
        raise RuntimeError(f"{process.args} exited with {process.returncode}")
    return time.monotonic() - began, used, peak
