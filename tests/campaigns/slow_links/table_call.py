"""The call of a cell of the table: `table_call.py CALL STREAM SIZE TIMEOUT`, with CUTE_SERVER set.

It runs with the client of any release. It prints that client's version, and waits for a line of
input. Then it makes the call, and prints `ok` or the name of the failure, and the seconds.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from importlib.metadata import version
from pathlib import Path
from random import Random

from cute_logger import Client, CuteError, TxAppend

RECORDS = 50
OTHER_STREAM = "other"
CUTE = ("setpriv", "--pdeathsig", "KILL", str(Path(sys.executable).with_name("cute")))


def values_of(size: int) -> list[bytes]:
    """Return values of text that have `size` bytes together."""
    random = Random(size)
    return [random.randbytes(size // RECORDS // 2).hex().encode() for _ in range(RECORDS)]


def call(log: Client, name: str, stream: str, values: list[bytes], timeout_s: float) -> None:
    if name == "import":
        lines = "".join(json.dumps({"value": value.decode()}) + "\n" for value in values)
        file = Path(f"{stream}.jsonl")
        file.write_text(lines)
        command = [*CUTE, "import", stream, str(file)]
        subprocess.run(command, capture_output=True, check=True, timeout=timeout_s)
    elif name == "read":
        assert [record.value for record in log.read(stream)] == values
    elif name == "transact":
        log.transact([TxAppend(stream, values)])
    else:
        log.produce(stream, values)


def main() -> None:
    name, stream = sys.argv[1:3]
    size, timeout_s = map(int, sys.argv[3:])
    values = values_of(size)
    with Client(timeout=timeout_s) as log:
        log.cluster()
        if name == "second produce":
            log.produce(OTHER_STREAM, bytes(400_000))
        print(version("cute-logger-cluster"), flush=True)
        input()
        began = time.monotonic()
        try:
            call(log, name, stream, values, timeout_s)
            outcome = "ok"
        except (CuteError, subprocess.SubprocessError) as error:
            outcome = type(error).__name__
        print(outcome, time.monotonic() - began, flush=True)


if __name__ == "__main__":
    main()
