"""A service that sends each line of a file to the stream `lines` exactly once.

    python log_shipper.py FILE URL …

The lines and the position in the file are one log entry, so after any crash the next shipper
resumes after the last line. Several shippers may run for one file; the fastest sends each line. The
file must be append-only: give a new file a new name.
"""

import socket
import sys
import time
from contextlib import suppress

from cute_logger import Client, ConditionFailed, Record, TxAppend, Unchanged, UnknownKey

BATCH_BYTES = 100_000


def ship(log: Client, path: str) -> None:
    name = f"{socket.gethostname()}:{path}".encode()
    with open(path, "rb") as file:
        while True:
            try:
                place = log.get("places", name)
            except UnknownKey:
                place = Record(b"0", offset=-1)
            start = file.seek(int(place.value))
            lines = [line for line in file.readlines(BATCH_BYTES) if line.endswith(b"\n")]
            if not lines:
                time.sleep(1)
                continue
            end = start + sum(map(len, lines))
            is_next = Unchanged(name, place.offset)
            appends = [
                TxAppend("lines", [line[:-1] for line in lines]),
                TxAppend("places", Record(b"%d" % end, name), only_if=is_next),
            ]
            with suppress(ConditionFailed):  # another shipper was quicker
                log.transact(appends)


if __name__ == "__main__":
    with Client(sys.argv[2:]) as log:
        ship(log, sys.argv[1])
