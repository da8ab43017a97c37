"""Calls that a client does not have name the one to use."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Client

APPENDS = ["produce", "producer", "transact"]


@pytest.fixture
def idle(node: Any) -> Iterator[Client]:
    """A blocking client whose calls fail before they send a request."""
    with Client(node.config.http_url) as log:
        yield log


@pytest.mark.parametrize("name", [*APPENDS, "read_page", "read_iter", "tail", "trim"])
def test_blocking_call_without_partition_names_the_alternative(name: str, idle: Client) -> None:
    with pytest.raises(TypeError) as refused:
        getattr(idle, name)("orders", partition="all")
    cause, _, advice = str(refused.value).partition(": ")
    assert cause == f"Client.{name}() got an unexpected keyword argument 'partition'"
    assert ("key chooses it" if name in APPENDS else "log.partition(stream, key)") in advice
    assert ("append to" in advice) == (name in APPENDS)


async def test_producer_with_asyncio_names_the_alternative(node: Any) -> None:
    async with AsyncClient(node.config.http_url) as log:
        with pytest.raises(TypeError, match=r"^AsyncClient\.producer\(.* key chooses it"):
            log.producer("orders", partition=1)


@pytest.mark.parametrize("name", ["produce", "transact"])
async def test_append_with_asyncio_refuses_arguments_before_the_await(name: str, node: Any) -> None:
    async with AsyncClient(node.config.http_url) as log:
        with pytest.raises(TypeError, match="unexpected keyword argument 'partition'"):
            getattr(log, name)("orders", partition=1).close()
    assert inspect.iscoroutinefunction(getattr(AsyncClient, name))


@pytest.mark.parametrize("name", ["create_stream", "alter_stream"])
def test_call_that_takes_a_number_of_partitions_names_its_option(name: str, idle: Client) -> None:
    with pytest.raises(TypeError, match=rf"^Client\.{name}\(.*'partition': .* partitions=N$"):
        getattr(idle, name)("orders", partition=3)


@pytest.mark.parametrize("name", ["produce", "stream", "consume", "read_iter"])
def test_other_wrong_arguments_name_the_method_that_was_called(name: str, idle: Client) -> None:
    with pytest.raises(TypeError, match=rf"^Client\.{name}\(\) missing 1 required positional"):
        getattr(idle, name)()
    with pytest.raises(TypeError, match=rf"^Client\.{name}\(\) got .* argument 'colour'$"):
        getattr(idle, name)("orders", colour=1)


@pytest.mark.parametrize("name", ["read", "read_log"])
def test_option_that_is_passed_on_names_the_method_too(name: str, idle: Client) -> None:
    with pytest.raises(TypeError, match=rf"^Client\.{name}\(\) got .* argument 'colour'$"):
        getattr(idle, name)("orders", colour=1)


def test_wrong_type_keeps_its_message(idle: Client) -> None:
    with pytest.raises(TypeError, match=r"^[a-z_]+: expected"):
        idle.consume(7, group="g", partition="all")


@pytest.mark.parametrize("partition", [None, "all"])
async def test_worker_with_asyncio_points_from_run_to_its_loop(node: Any, partition) -> None:
    async with AsyncClient(node.config.http_url) as log:
        jobs = log.work("mails", group="g", partition=partition)
        with pytest.raises(AttributeError, match="async for job in jobs"):
            jobs.run(print)
        assert not hasattr(jobs, "run")
