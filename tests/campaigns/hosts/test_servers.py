"""The manual's rows on Starlette, uvicorn, Gunicorn, Flask and mod_wsgi."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from urllib.error import HTTPError

import pytest

from support.extent import beyond_sample

APACHE_MODULES = Path("/usr/lib/apache2/modules")
MOD_WSGI = Path(
    os.environ.get("MOD_WSGI") or APACHE_MODULES / f"mod_wsgi.so-3.{sys.version_info.minor}"
)


def serve_starlette(host, *options: str) -> None:
    host.serve(sys.executable, "-m", "uvicorn", "with_starlette:app", "--port", host.port, *options)


def test_starlette_sends_the_records_of_visitors_who_disconnect(host) -> None:
    serve_starlette(host)
    for name in host.visitors:
        with host.open(f"follow/{name}") as response:
            assert response.readline() == b"following\n"
    host.wait_for_visits(["audit"])
    assert "Traceback" not in host.output


@pytest.mark.parametrize("workers", ["1", beyond_sample("2")])
def test_uvicorn_sends_lingering_records_at_sigterm(host, workers: str) -> None:
    host.variables["SHOP"] = "early"
    serve_starlette(host, "--workers", workers)
    host.visit()
    host.visit("send/")
    host.stop()
    host.check_visits()
    # An async producer has only the time of the shutdown.
    reported = re.findall(r"audit but not acknowledged: (\d+) .*close the producer", host.output)
    assert len(host.stored("audit")) + sum(map(int, reported)) >= len(host.visitors)


@pytest.mark.beyond_sample
@pytest.mark.parametrize("worker", ["sync", "gthread", "gevent"])
def test_gunicorn_stores_everything(host, worker: str) -> None:
    host.variables["SHOP"] = "early"
    options = f"--bind {host.address} --workers 2 --preload --worker-class {worker}"
    host.serve(sys.executable, "-m", "gunicorn", "shop", *options.split())
    host.visit()
    host.stop()
    host.check_visits()
    assert host.stored("sent", "early") == ("early",)


@pytest.mark.beyond_sample
def test_async_views_of_flask_need_the_blocking_client(host) -> None:
    host.serve(sys.executable, "-m", "gunicorn", "with_flask:app", "--bind", host.address)
    host.open("shared/first").close()
    with pytest.raises(HTTPError) as raised:
        host.open("shared/second")
    raised.value.close()
    assert re.search("audit but not acknowledged: 1 .*use Client", host.output)
    host.visit()
    host.stop()
    host.check_visits()


@pytest.mark.beyond_sample
@pytest.mark.skipif(not MOD_WSGI.exists(), reason="needs a mod_wsgi for this version of Python")
class TestModWsgi:
    def serve(self, host, group: str) -> None:
        (host.folder / "apache.conf").write_text(f"""
            LoadModule mpm_event_module {APACHE_MODULES}/mod_mpm_event.so
            LoadModule authz_core_module {APACHE_MODULES}/mod_authz_core.so
            LoadModule wsgi_module {MOD_WSGI}
            User #{os.getuid() or 65534}
            Group #{os.getgid() or 65534}
            ServerName localhost
            Listen {host.address}
            PidFile apache.pid
            ErrorLog output
            WSGISocketPrefix /tmp/cute-wsgi
            WSGIDaemonProcess shop threads=4
            WSGIProcessGroup shop
            WSGIApplicationGroup {group}
            WSGIScriptAlias /first {host.programs}/shop.py
            WSGIScriptAlias /second {host.programs}/shop.py
        """)
        options = ["-d", host.folder, "-f", "apache.conf", "-DFOREGROUND"]
        host.serve("/usr/sbin/apache2", *options)

    def test_main_interpreter_stores_everything(self, host) -> None:
        self.serve(host, "%{GLOBAL}")
        host.visit("first/")
        host.stop()
        host.check_visits()

    def test_second_interpreter_fails_with_the_remedy(self, host) -> None:
        self.serve(host, "%{RESOURCE}")
        host.visit("first/")
        with pytest.raises(HTTPError) as raised:
            host.open("second/name")
        raised.value.close()
        host.stop()
        assert "WSGIApplicationGroup %{GLOBAL}" in host.output
