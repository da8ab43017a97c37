"""In a mixed cluster, an older node refuses comparisons and `excludes`, and shares cursors."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from cute_logger import Client, InvalidRequest
from cute_logger.commands.cli.main import run
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import RELEASE_0_7, RELEASE_0_8, command_of


@pytest.fixture(scope="module")
def urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, ...]]:
    """The addresses of a node of 0.7.0, of this build, and of 0.8.0."""
    folder = tmp_path_factory.mktemp("mixed")
    sites = {
        "n1": Site("127.0.0.1", folder, command_of(RELEASE_0_7)),
        "n3": Site("127.0.0.1", folder, command_of(RELEASE_0_8)),
    }
    cluster = ProcessCluster(folder, 3, sites=sites)
    cluster.start()
    try:
        asyncio.run(cluster.leader())
        with Client(cluster.urls) as log:
            log.produce("s", [f'{{"n": {n}, "k": "a"}}' for n in range(5)], create=True)
            log.create_index("s", "k", "value:/k")
        for url in cluster.urls:
            with Client(url) as log:
                log.read("s", consistency="linearizable")
        yield cluster.url("n1"), cluster.url("n2"), cluster.url("n3")
    finally:
        cluster.stop()


@pytest.mark.parametrize(
    ("options", "release"),
    [
        ({"where": "n>3"}, "0.8.0"),
        ({"where": "n>=4"}, "0.8.0"),
        ({"where": "k=a n>3 or n<0", "contains": "n"}, "0.8.0"),
        ({"excludes": "b", "where": "n=4"}, "0.8.0"),
        ({"excludes": "3", "contains": "4"}, "0.8.0"),
        ({"where": "n~>3"}, "0.9.0"),
        ({"where": '"n"~>=4'}, "0.9.0"),
        ({"excludes": ["0", "1", "2", "3"]}, "0.9.0"),
    ],
)
def test_every_call_is_answered_or_refused(
    urls: tuple[str, ...], options: dict, release: str
) -> None:
    calls = [
        lambda log: log.read("s", **options)[0].offset,
        lambda log: next(log.read_iter("s", order="desc", **options)).offset,
        lambda log: next(log.tail("s", **options)).offset,
        lambda log: log.read_log("s*", **options)[0].offset,
        lambda log: next(log.tail_log("s*", **options)).offset,
        lambda log: log.query("s", **options).records[0].offset,
        lambda log: next(log.search("s", "k", eq="a", **options)).offset,
        lambda log: log.count("s", by="n", **options).entries[0].value,
    ]
    before_release = urls[0] if release == "0.8.0" else urls[2]
    for call in calls:
        # New clients: one that has learnt the other nodes may move to another release.
        with Client(before_release) as old, Client(urls[1]) as new:
            assert call(new) == 4
            with pytest.raises(InvalidRequest) as refused:
                call(old)
            assert f"nodes of {release}" in refused.value.__notes__[0]


@pytest.mark.parametrize("words", [["read", "s", "n>3"], ["count", "s", "--excludes", "3"]])
def test_command_names_the_release_that_it_requires(urls: tuple[str, ...], words, capsys) -> None:
    assert run([*words, "--server", urls[0]]) == 1
    assert "require nodes of 0.8.0" in capsys.readouterr().err


@pytest.mark.parametrize("words", ["count s n~>3", "search s --excludes 1 --excludes 2"])
def test_command_explains_the_refusal_of_0_8(urls: tuple[str, ...], words: str, capsys) -> None:
    assert run([*words.split(), "--server", urls[2]]) == 1
    assert "require nodes of 0.9.0" in capsys.readouterr().err


@pytest.mark.parametrize("query", ["excludes=a", "where=n%3E3"])
def test_event_streams_and_batches_are_refused(urls: tuple[str, ...], query: str) -> None:
    for path in ("/v1/streams/s/records", "/v1/log"):
        for kind in ("text/event-stream", "application/x-ndjson", "application/vnd.cute.batch"):
            with pytest.raises(HTTPError) as refused:
                urlopen(Request(f"{urls[0]}{path}?{query}", headers={"Accept": kind}))
            with refused.value:
                assert refused.value.code == 400


def test_cursor_of_a_released_filter_continues_on_either_version(urls: tuple[str, ...]) -> None:
    with Client(urls[0]) as old, Client(urls[1]) as new:
        cursor = None
        for offset, log in enumerate([old, new, old, new]):
            ask = partial(log.query_page, "s", where="k=a n!=9", limit=1)
            page = ask(cursor=cursor)
            assert [each.offset for each in page.records] == [offset]
            cursor = page.cursor
