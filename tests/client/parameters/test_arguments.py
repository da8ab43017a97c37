"""Arguments that are easy to misuse."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from datetime import timedelta

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.parameters.arguments import checked_items


@pytest.mark.parametrize("given", ["n1", ["n1"], ("n1",), {"n1"}, iter(["n1"])])
def test_single_string_argument_is_one_element(given: Iterable[str]) -> None:
    assert checked_items("without", given, str) == ["n1"]


@pytest.mark.parametrize("given", [None, b"n1", 5, [b"n1"], [None]])
def test_non_string_argument_is_refused(given: object) -> None:
    with pytest.raises(TypeError, match=r"^without: expected a list of str, got "):
        checked_items("without", given, str)


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda log: log.create_token(b"t", "read"), "name"),
        (lambda log: log.create_index("s", "i", timedelta()), "on"),
        (lambda log: log.add_member("n4", float("nan")), "raft"),
        (lambda log: log.transfer_leadership("\udcff"), "node"),
        (lambda log: log.drain("\udcff"), "name"),
        (lambda log: log.produce("s", "\udcff"), "value"),
        (lambda log: log.read("s", key="\udcff"), "key"),
        (lambda log: log.produce("s", "v", if_offset=2**70), "if_offset"),
        (lambda log: log.offset_at("s", None), "timestamp"),
        (lambda log: log.get("s", "k", after="x"), "after"),
        (lambda log: log.search_page("s", "i", eq=float("inf")), "eq"),
        (lambda log: log.release_lease(5), "lease"),
        (lambda log: log.transact(["s"]), "appends"),
        (lambda log: log.transact([], jobs=5), "jobs"),
    ],
)
async def test_argument_error_names_the_problem(
    call: Callable[[AsyncClient], Awaitable[object]], named: str
) -> None:
    """The error is raised before anything is sent,
    and its message is not an underlying library's."""
    async with AsyncClient("127.0.0.1:1") as log:
        with pytest.raises((TypeError, ValueError), match=f"^{named}: "):
            await call(log)
