"""Run the shop with a cluster of its own, until Ctrl-C or until one of its programs exits."""

import argparse
import json
import os
import signal
import sys
import sysconfig
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import PIPE, Popen

SHOP = Path(__file__).resolve().parent
CUTE = Path(sysconfig.get_path("scripts"), "cute")


def start(stack: ExitStack, *command: str | Path, stdout: int | None = None) -> Popen[bytes]:
    """Start a process. Ctrl-C does not reach it: `stack` stops the processes in reverse order."""
    process = stack.enter_context(Popen(command, stdout=stdout, process_group=0))  # noqa: S603
    stack.callback(process.terminate)
    return process


def run(stack: ExitStack, port: int) -> None:
    cluster = start(stack, CUTE, "up", "--data=nodes", "--json", stdout=PIPE)
    assert cluster.stdout is not None
    status = json.loads(cluster.stdout.readline() or "{}")
    if not status.get("ready"):
        sys.exit(f"the cluster did not start; its logs are in {Path.cwd() / 'nodes'}")
    os.environ["CUTE_SERVER"] = ",".join(node["http"] for node in status["nodes"])
    print(f"CUTE_SERVER={os.environ['CUTE_SERVER']}", flush=True)  # noqa: T201

    uvicorn = ["uvicorn", "web:app", f"--app-dir={SHOP}", "--workers=2", f"--port={port}"]
    processes = {
        "cluster": cluster,
        "projection": start(stack, sys.executable, SHOP / "projection.py"),
        "mailer": start(stack, sys.executable, SHOP / "mailer.py"),
        "web service": start(stack, sys.executable, "-m", *uvicorn),
    }
    while True:
        time.sleep(0.2)
        for name, process in processes.items():
            if process.poll() is not None:
                sys.exit(f"the {name} exited with {process.returncode}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="default: %(default)s")
    parser.add_argument("--data", default="cute-data/shop", help="default: %(default)s")
    options = parser.parse_args()
    os.makedirs(options.data, exist_ok=True)
    os.chdir(options.data)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    # In this order: a `Popen` that sees the KeyboardInterrupt does not wait for its process.
    with ExitStack() as stack, suppress(KeyboardInterrupt):
        run(stack, options.port)


if __name__ == "__main__":
    main()
