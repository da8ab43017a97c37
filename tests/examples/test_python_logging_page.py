"""The page "Python logging" runs as printed: real servers deliver every line
that a log file gets."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from cute_logger.testing import CuteCluster
from support.extent import sampled
from support.waiting import DEADLINE_S, until_blocking

PAGE = Path(__file__).parents[2] / "docs" / "python-logging.md"
FIRST, *OTHERS = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.M | re.S)
FILES = {text.split()[1]: text for text in OTHERS}
ADDED = {
    "settings.py": """
LOGGING["formatters"] = {"line": {"format": "%(name)s %(message)r"}}
LOGGING["handlers"]["file"] = {
    "class": "logging.FileHandler", "filename": "shop.log", "formatter": "line"
}
LOGGING["root"]["handlers"].append("file")
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["*"], "urls"
""",
    "api.py": """
import contextlib

@contextlib.asynccontextmanager
async def lifespan(app):
    yield
    logging.error("shop closes")

app.router.lifespan_context = lifespan

@app.get("/{number}")
def order(number: int):
    logging.info("order %d", number)
    return 1 // number
""",
    "urls.py": """
import atexit, logging
from django.http import HttpResponse
from django.urls import path

def order(request, number):
    logging.info("order %d", number)
    return HttpResponse(1 // number)

urlpatterns = [path("<int:number>", order)]
atexit.register(logging.error, "shop closes")
""",
    "wsgi.py": """
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
""",
    "tasks.py": """
import sys
import billiard.util

app.conf.broker_url = "filesystem://"
app.conf.broker_transport_options = {
    "data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05
}
app.conf.worker_prefetch_multiplier = 100

@app.task
def order(number):
    logging.info("order %d", number)
    return 1 // number

# Celery has the kernel kill a child when the thread that forked it ends. With this broker, that
# happens to replaced children during a warm shutdown, and no handler can notice SIGKILL.
@signals.worker_process_init.connect
def outlive_forking_thread(**_):
    if sys.platform == "linux":
        billiard.util.set_pdeathsig(0)

@signals.worker_ready.connect
def place_orders(**_):
    for number in range(6):
        order.delay(number)

@signals.worker_process_shutdown.connect
@signals.worker_shutdown.connect
def close_shop(**_):
    logging.error("shop closes")
""",
}
"""Code that the reader supplies, and a `FileHandler` in addition to the page's handler."""
GUNICORN = "gunicorn wsgi --bind fd://FD --workers 2 --timeout 120"
SERVERS = {
    "uvicorn": "uvicorn api:app --fd FD",
    "uvicorn-workers": "uvicorn api:app --fd FD --workers 2",
    "uvicorn-quiet": "uvicorn api:app --fd FD --log-level error",
    "gunicorn": GUNICORN,
    "gunicorn-preload": f"{GUNICORN} --preload --threads 4 --max-requests 4",
    "gunicorn-gevent": f"{GUNICORN} -k gevent",
}
WORKERS = {
    "recycled": "--concurrency 2 --max-tasks-per-child 2",
    "prefork": "--concurrency 2",
    "threads": "--pool threads",
}

Start = Callable[..., subprocess.Popen]


@pytest.fixture
def start(cute_cluster: CuteCluster, tmp_path: Path) -> Iterator[Start]:
    """A function that starts a module in a folder with the page's files."""
    for name, text in ADDED.items():
        (tmp_path / name).write_text(FILES.get(name, "") + text)
    (tmp_path / "queue").mkdir()
    (tmp_path / "shop.log").touch()
    variables = {"CUTE_SERVER": ",".join(cute_cluster.urls), "DJANGO_SETTINGS_MODULE": "settings"}
    processes = []

    def start(command: str, **options: object) -> subprocess.Popen:
        words, env = [sys.executable, "-m", *command.split()], os.environ | variables
        processes.append(
            subprocess.Popen(words, cwd=tmp_path, env=env, start_new_session=True, **options)
        )
        return processes[-1]

    yield start
    for process in processes:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def stop_and_compare(process: subprocess.Popen, cluster: CuteCluster, folder: Path) -> None:
    process.terminate()
    assert process.wait(DEADLINE_S) in (0, -signal.SIGTERM)
    lines = [each.json() for each in cluster.client().read_iter("logs", consistency="linearizable")]
    in_file = re.findall(r"^[\w.]+ ['\"].*", (folder / "shop.log").read_text(), re.M)
    assert sorted(f"{each['logger']} {each['message']!r}" for each in lines) == sorted(in_file)
    assert {f"order {n}" for n in range(6)} | {"shop closes"} <= {each["message"] for each in lines}
    assert any(each.get("exception.type") == "ZeroDivisionError" for each in lines)


def test_first_example_stores_json_lines_in_a_compressed_stream(cute_cluster: CuteCluster) -> None:
    program = FIRST.replace("localhost:8101", cute_cluster.urls[0])
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE_S)
    log = cute_cluster.client()
    warning, error = (each.json() for each in log.read("logs", consistency="linearizable"))
    assert warning.items() > {"service": "shop", "customer": "alice"}.items()
    assert error["exception.stacktrace"].endswith("KeyError: 'pears'")
    assert log.stream("logs").config["compression.type"] == "zstd"


@pytest.mark.parametrize("server", sampled(SERVERS, ["uvicorn"]))
def test_web_server_stopped_by_sigterm_loses_no_line(
    cute_cluster: CuteCluster, tmp_path: Path, start: Start, server: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, fd = listener.getsockname()[1], listener.fileno()
        process = start(SERVERS[server].replace("FD", str(fd)), pass_fds=[fd])
    for number in range(6):
        connection = HTTPConnection("127.0.0.1", port, DEADLINE_S)
        connection.request("GET", f"/{number}")
        assert connection.getresponse().status == (200 if number else 500)
        connection.close()
    stop_and_compare(process, cute_cluster, tmp_path)


@pytest.mark.parametrize("worker", sampled(WORKERS, ["recycled"]))
def test_celery_stopped_by_sigterm_loses_no_line(
    cute_cluster: CuteCluster, tmp_path: Path, start: Start, worker: str
) -> None:
    process = start(f"celery --app tasks worker {WORKERS[worker]}")
    file = tmp_path / "shop.log"
    until_blocking(lambda: process.poll() is not None or file.read_text().count("root 'order") == 6)
    stop_and_compare(process, cute_cluster, tmp_path)
