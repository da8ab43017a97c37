"""The manual's rows on pools, Celery, RQ, python-daemon and trio."""

from __future__ import annotations

import sys

import pytest

from support.skips import require_programs

pytestmark = pytest.mark.beyond_sample


@pytest.fixture
def redis(host) -> None:
    pytest.importorskip("redis")
    require_programs("redis-server")
    host.serve("redis-server", "--bind", "127.0.0.1", "--port", host.port, "--save", "")
    host.variables["REDIS_URL"] = f"redis://{host.address}"


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
@pytest.mark.parametrize("remedy", ["", "wait", "join"])
def test_pool_warns_once_unless_its_tasks_flush(host, method: str, remedy: str) -> None:
    host.variables["SHOP"] = remedy
    host.run_script(f"""
        import multiprocessing, sys, shop
        if __name__ == "__main__":
            with multiprocessing.get_context("{method}").Pool(1) as pool:
                pool.map(shop.visit, sys.argv[1:])
                if "join" in shop.OPTIONS:
                    pool.close()
                    pool.join()
    """)
    assert host.output.count("flush()") == (remedy != "wait")
    host.check_visits(["logged", "sent"] if remedy else ["logged"])


def test_process_pool_executor_stores_everything(host) -> None:
    host.run_script("""
        import concurrent.futures, sys, shop
        if __name__ == "__main__":
            with concurrent.futures.ProcessPoolExecutor(2) as pool:
                list(pool.map(shop.visit, sys.argv[1:]))
    """)
    host.check_visits()
    assert not host.output


@pytest.mark.parametrize("library", ["multiprocessing", "billiard"])
def test_process_stores_everything(host, library: str) -> None:
    host.run_script(f"""
        import {library}, sys, shop
        def work():
            for name in sys.argv[1:]:
                shop.visit(name)
        if __name__ == "__main__":
            process = {library}.Process(target=work)
            process.start()
            process.join()
    """)
    host.check_visits()


@pytest.mark.usefixtures("redis")
def test_celery_stores_everything(host) -> None:
    host.run_script("""
        import sys, with_celery
        for name in sys.argv[1:]:
            with_celery.visit.delay(name)
    """)
    options = "--app with_celery worker --concurrency 1 --max-tasks-per-child 15"
    host.start(sys.executable, "-m", "celery", *options.split())
    host.wait_for_visits(["produced"])
    host.stop()
    host.check_visits()
    assert host.stored("sent", "left") == ("left", "left")


@pytest.mark.usefixtures("redis")
def test_rq_stores_everything_if_its_jobs_wait(host) -> None:
    pytest.importorskip("rq")
    host.variables["SHOP"] = "wait"
    host.run_script("""
        import os, sys, redis, rq, shop
        queue = rq.Queue(connection=redis.from_url(os.environ["REDIS_URL"]))
        for name in sys.argv[1:]:
            queue.enqueue(shop.visit, name)
    """)
    host.start(sys.executable, "-m", "rq.cli", "worker", "--url", host.variables["REDIS_URL"])
    host.wait_for_visits()


@pytest.mark.parametrize(("detaches", "options"), [(True, "early wait"), (False, "")])
def test_daemon_stores_everything(host, detaches: bool, options: str) -> None:
    pytest.importorskip("daemon")
    host.variables["SHOP"] = options
    host.run_script(f"""
        import daemon, gc, sys, shop
        with daemon.DaemonContext(detach_process={detaches}, stderr=sys.stderr):
            for name in sys.argv[1:]:
                shop.visit(name)
                gc.collect()
    """)
    host.wait_for_visits()


def test_daemon_that_closes_a_client_in_use_gets_an_error(host) -> None:
    pytest.importorskip("daemon")
    host.variables["SHOP"] = "early wait"
    host.run_script("""
        import cute_logger, daemon, sys, shop
        with daemon.DaemonContext(detach_process=False, stderr=sys.stderr):
            try:
                shop.log.streams()
            except cute_logger.CuteError as error:
                print(error, file=sys.stderr)
            for name in sys.argv[1:]:
                shop.logger.info(name)
    """)
    assert "as python-daemon does; create a new client" in host.output
    host.check_visits(["logged"])


def test_trio_needs_the_blocking_client(host) -> None:
    pytest.importorskip("trio")
    host.run_script("""
        import anyio, cute_logger, sys, trio, shop
        async def main():
            try:
                async with cute_logger.AsyncClient() as log:
                    await log.produce("audit", "refused")
            except cute_logger.ClientUnusable as error:
                print(error)
            for name in sys.argv[1:]:
                await trio.to_thread.run_sync(shop.visit, name)
        trio.run(main)
    """)
    assert "trio.to_thread.run_sync" in host.output
    host.check_visits()
