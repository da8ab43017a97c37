"""A pytest on the simulated system: `python -m support.simulation.server FOLDER [OPTIONS]`.

It reads the requests of `messages.py` from stdin, and responds on stdout. Each file's tests run in
a fork, so no schedule depends on the files that a worker has run before. A fork for each test would
double the CPU time of `make test`.
"""

import os
import sys
from pathlib import Path
from typing import Final, NoReturn

from .system import end_with_parent, exit_process, install_system

PLUGINS: Final = (
    "_hypothesis_pytestplugin",
    "cute_logger.testing.plugin",
    "pytest_asyncio.plugin",
    "pytest_timeout",
)


def main() -> NoReturn:
    folder, *options = sys.argv[1:]
    requests = open(os.dup(0), "rb")  # noqa: SIM115  # until the end
    responses = open(os.dup(1), "wb")  # noqa: SIM115
    os.dup2(2, 1)
    end_with_parent()
    install_system()

    # These import the functions that the simulated system replaces.
    import pytest

    from ..suites import SIMULATED_PATHS, TESTS
    from .session import Session

    session = Session(Path(folder), requests, responses)
    options += ["--disable-plugin-autoload", *(f"-p{name}" for name in PLUGINS)]
    options += ["-pno:cacheprovider", f"--basetemp={session.test_folder}"]
    paths = [str(TESTS / name) for name in SIMULATED_PATHS]  # pytest imports their conftest.py
    status = pytest.main([*options, *paths], plugins=[session])
    sys.stdout.flush()
    exit_process(status)


if __name__ == "__main__":
    main()
