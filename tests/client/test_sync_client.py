from __future__ import annotations

import inspect
import threading
from collections.abc import Iterator

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    RecordTooLarge,
    UnknownStream,
)
from support.scripted_node import Plays, ScriptedNode
from support.waiting import DEADLINE_S, until_blocking

pytestmark = pytest.mark.interpreter


def test_a_script_produces_and_reads(remote: ScriptedNode) -> None:
    with Client([remote.url]) as log:
        receipt = log.produce("s", ["a", b"b"])
        assert [r.value for r in log.read("s", offset=receipt.first_offset)] == [b"a", b"b"]
        assert [r.offset for r in log.read_iter("s")] == [0, 1]


def test_a_failure_is_raised_where_the_call_was_made(remote: ScriptedNode) -> None:
    remote.plays = [Plays.refuse(404, "unknown_stream")]
    with Client([remote.url]) as log, pytest.raises(UnknownStream):
        log.produce("s", b"a")


def test_a_producer_flushes_at_the_end_of_its_block(remote: ScriptedNode) -> None:
    with Client([remote.url]) as log:
        with log.producer("s", linger_ms=60_000) as producer:
            futures = [producer.send(b"%d" % i) for i in range(3)]
        assert [future.result(60) for future in futures] == [0, 1, 2]


def test_a_refused_record_fails_its_future(remote: ScriptedNode) -> None:
    remote.plays = [Plays.refuse(413, "record_too_large")]
    with Client([remote.url]) as log, log.producer("s") as producer:
        future = producer.send(b"a")
        with pytest.raises(RecordTooLarge):
            future.result(60)


def test_many_records_have_one_future(remote: ScriptedNode) -> None:
    threads: list[int] = []

    def values() -> Iterator[bytes]:
        for i in range(4):
            threads.append(threading.get_ident())
            yield b"%d" % i

    with Client([remote.url]) as log, log.producer("s", batch_records=3) as producer:
        one = producer.send(b"x")
        assert producer.send_many(values()).result(60) == [1, 2, 3, 4]
        assert one.result(60) == 0
        with pytest.raises(TypeError, match="iterable"):
            producer.send_many("letters")
    assert set(threads) == {threading.get_ident()}
    with pytest.raises(RuntimeError, match="closed"):
        producer.send_many([b"a"])


def test_a_tail_is_an_ordinary_iterator(remote: ScriptedNode) -> None:
    with Client([remote.url]) as log:
        log.produce("s", [b"a", b"b"])
        tail = log.tail("s", 0)
        assert [next(tail).value, next(tail).value] == [b"a", b"b"]
        log.produce("s", b"c")
        assert next(tail).value == b"c"


def test_several_threads_may_share_a_client(remote: ScriptedNode) -> None:
    with Client([remote.url]) as log:
        threads = [threading.Thread(target=log.produce, args=("s", b"%d" % i)) for i in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert len(log.read("s")) == 8


def test_closed_client_refuses_calls_and_close_is_idempotent(remote: ScriptedNode) -> None:
    log = Client([remote.url])
    log.close()
    log.close()
    with pytest.raises(RuntimeError, match="closed"):
        log.read("s")


@pytest.mark.usefixtures("slowly_ending_threads")
def test_closed_client_leaves_no_thread(remote: ScriptedNode) -> None:
    before = set(threading.enumerate())
    with Client([remote.url]) as log:
        log.produce("s", b"a")
        until_blocking(lambda: remote.looks)  # closing would abandon the probe's resolver
    assert set(threading.enumerate()) <= before


def test_a_helper_thread_may_close_the_client_as_it_ends(
    remote: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A `__del__` can run on any thread."""
    monkeypatch.setattr("cute_logger.client.blocking.loop_thread.HELPERS_END_S", 0.01)
    log, run = Client([remote.url]), threading.Thread.run
    has_produced, has_closed = threading.Event(), threading.Event()
    before = set(threading.enumerate())

    def run_and_close(thread: threading.Thread) -> None:
        run(thread)
        if thread.name == "cute-client-helper" and has_produced.wait(DEADLINE_S):
            log.close()
            has_closed.set()

    monkeypatch.setattr(threading.Thread, "run", run_and_close)
    log.produce("s", b"a")
    has_produced.set()
    assert has_closed.wait(DEADLINE_S)
    until_blocking(lambda: set(threading.enumerate()) <= before)


def test_wrong_urls_start_no_thread() -> None:
    before = set(threading.enumerate())
    with pytest.raises(ValueError, match="base URL"):
        Client(["nowhere"])
    assert set(threading.enumerate()) <= before


def public_methods(of: type) -> dict[str, inspect.Signature]:
    methods = inspect.getmembers(of, inspect.isfunction)
    return {name: inspect.signature(it) for name, it in methods if not name.startswith("_")}


def test_a_client_has_all_methods_of_the_asynchronous_one() -> None:
    methods = public_methods(Client)
    for name, signature in public_methods(AsyncClient).items():
        assert methods[name].parameters == signature.parameters, name
        assert inspect.getdoc(getattr(Client, name)), name
        kinds = {parameter.kind for parameter in signature.parameters.values()}
        assert inspect.Parameter.VAR_KEYWORD not in kinds, f"{name} hides its options"


@pytest.mark.parametrize("name", ["produce", "read", "read_iter", "search", "tail", "producer"])
def test_a_misspelt_option_is_refused_before_anything_is_sent(
    remote: ScriptedNode, name: str
) -> None:
    with Client([remote.url]) as log, pytest.raises(TypeError, match="time_out"):
        list(getattr(log, name)("s", time_out=1))
    assert not remote.headers
