"""Installing the Java packages of `pom.xml`, and running their programs."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from benchmarks.tools.report import BUILD

POM: Final = Path(__file__).with_name("pom.xml")
FRUGAL: Final = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
"""JVM options that halve the CPU time of a short run; not for benchmarks."""
_QUIET: Final = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
_COPY: Final = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"


def is_installed() -> bool:
    return all(map(shutil.which, ("java", "mvn")))


def jars(profile: str) -> Path:
    """Return the folder with the jars of a profile, which the first call downloads."""
    folder = BUILD / "kafka" / f"{profile}-{zlib.crc32(POM.read_bytes()):08x}"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            partial = folder.with_suffix(".partial")
            maven = ["mvn", "--batch-mode", "--quiet", "--file", POM, f"-P{profile}", _COPY]
            options = " ".join([*FRUGAL, os.environ.get("MAVEN_OPTS", "")])
            subprocess.run(
                [*maven, "-DincludeScope=runtime", f"-DoutputDirectory={partial}"],
                env=os.environ | {"MAVEN_OPTS": options},
                check=True,
            )
            partial.rename(folder)
    return folder


def command(
    *words: object, profile: str = "programs", options: Sequence[str] = FRUGAL
) -> list[str]:
    """Return the command that runs a main class or source file, with its arguments."""
    return ["java", *options, _QUIET, "-cp", f"{jars(profile)}/*", *map(str, words)]


def compiled(source: Path, options: Sequence[str] = FRUGAL, profile: str = "programs") -> list[str]:
    """Return the command that runs a source file's class, which is compiled only once."""
    checksum = zlib.crc32(POM.read_bytes() + source.read_bytes())
    jar_files, folder = f"{jars(profile)}/*", BUILD / "kafka" / f"{source.stem}-{checksum:08x}"
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            partial = folder.with_suffix(".partial")
            javac = ["javac", *(f"-J{each}" for each in FRUGAL), "-proc:none", "-encoding", "UTF-8"]
            subprocess.run([*javac, "-cp", jar_files, "-d", partial, source], check=True)
            partial.rename(folder)
    return ["java", *options, _QUIET, "-cp", f"{folder}:{jar_files}", source.stem]


@contextmanager
def running(words: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in the folder of its `log`, and end it as `kill -9` does."""
    with (
        log.open("ab") as output,
        subprocess.Popen(words, cwd=log.parent, stdout=output, stderr=output) as process,
    ):
        try:
            yield process
        finally:
            process.kill()
