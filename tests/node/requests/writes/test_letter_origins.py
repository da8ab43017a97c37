"""An administrator's resend carries no record of a team into a stream that is closed to it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, InvalidRequest, Record, UnknownStream
from support.command import cute_here
from support.dead_letters import fail_jobs, states

pytestmark = pytest.mark.slow

ROOT = "the-root-token"


@pytest.fixture
async def guarded(start_node: Any, tmp_path: Any) -> Any:
    (path := tmp_path / "root").touch(mode=0o600)
    path.write_text(ROOT)
    return await start_node(root_token_file=str(path))


@pytest.fixture
async def log(guarded: Any) -> AsyncIterator[AsyncClient]:
    """Root's client. The stream `dead` has a writer that may write nothing else."""
    async with AsyncClient(guarded.config.http_url, token=ROOT) as log:
        await log.create_stream("dead")
        await log.create_token("red", "write", streams=["dead", "*.dead"], groups=["*"])
        yield log


def forged(origin: str = "jobs", offset: str = "0", key: str = "k", **more: str) -> Record:
    headers = {"cute-stream": origin, "cute-offset": offset, "cute-group": "g"}
    return Record("forged", key, headers | {f"cute-{n}".replace("_", "-"): more[n] for n in more})


async def values(log: AsyncClient, stream: str = "jobs") -> list[bytes | None]:
    return [record.value for record in await log.read(stream, consistency="linearizable")]


async def test_forged_letters_are_refused_and_the_others_resent(log: AsyncClient) -> None:
    await fail_jobs(log, "a")
    stream_id = (await log.stream("jobs")).id
    letters = [
        *(forged(offset=offset) for offset in ("0", "9", "-1", "x", "9" * 30)),
        Record("forged", "k", {"cute-stream": "jobs"}),
        Record("a", "another key", forged().headers),
        Record("a", "k", {**forged().headers, "amount": "9"}),
        forged(key="another key", stream_id=stream_id),
        forged(key="jobs/0", stream_id=stream_id),
    ]
    await log.produce("dead", letters)
    await fail_jobs(log, "b")
    with pytest.raises(InvalidRequest, match=r"may be forged.*--streams dead,jobs") as refused:
        await log.resend_all("dead")
    assert refused.value.facts["reason"] == "unverified_origin"
    assert await values(log) == [b"a", b"b", b"a", b"b"]
    assert [*(await states(log)).values()] == ["resent", *["open"] * len(letters), "resent"]


async def test_only_a_token_with_chosen_streams_resends_an_unverified_letter(
    guarded: Any, log: AsyncClient
) -> None:
    await fail_jobs(log, "a")
    await log.trim("jobs", before=1)
    for number, (role, streams) in enumerate([("admin", "*"), ("write", ["dead", "**"])]):
        token = await log.create_token(f"wide-{number}", role, streams=streams, groups=["*"])
        async with AsyncClient(guarded.config.http_url, token=token) as wide:
            with pytest.raises(InvalidRequest, match="may be forged"):
                await wide.resend("dead", 0)
    token = await log.create_token("both", "write", streams=["dead", "jobs"], groups=["*"])
    async with AsyncClient(guarded.config.http_url, token=token) as both:
        await both.resend("dead", 0)
    assert (await log.resend("dead", 0)).duplicate
    assert await values(log) == [b"a"]


async def test_letter_without_its_job_is_resent_if_nobody_gains_a_right(log: AsyncClient) -> None:
    await log.create_stream("jobs", partitions=2)
    await log.create_token("reader", "read", streams="letters", groups=["*"])
    await log.create_token("worker", "write", streams=["letters", "jobs"], groups=["*"])
    for stream in ("jobs.dead", "letters"):
        await log.produce(stream, forged("jobs@1"), create=True)
        assert (await log.resend(stream, 0)).stream == "jobs@1"
    await log.produce("other-jobs.dead", forged(), create=True)
    with pytest.raises(InvalidRequest, match="may be forged"):
        await log.resend("other-jobs.dead", 0)


@pytest.mark.parametrize("has_group", [True, False])
async def test_real_notice_is_resent(log: AsyncClient, has_group: bool) -> None:
    await log.create_stream("small.dead", {"max.message.bytes": 1000})
    await fail_jobs(log, "x" * 2000, dead="small.dead")
    (notice,) = await log.read("small.dead")
    assert notice.value == b""
    if not has_group:
        await log.delete_group("g")
    await log.resend("small.dead", 0)
    assert await values(log) == [b"x" * 2000] * 2


async def test_other_refusals_keep_their_errors(guarded: Any, log: AsyncClient) -> None:
    await log.produce("dead", forged())
    with pytest.raises(UnknownStream):
        await log.resend("dead", 0)
    await log.create_stream("jobs")
    await log.dismiss("dead", 0)
    with pytest.raises(InvalidRequest, match="may be forged"):
        await log.resend("dead", 0)
    options = {
        "json": {"offset": 0, "if_open": True},
        "headers": {"Authorization": f"Bearer {ROOT}"},
    }
    await guarded.refused("POST", "/v1/streams/dead/resend", "condition_failed", **options)


async def test_cluster_that_checks_no_tokens_trusts_every_letter(node: Any) -> None:
    async with AsyncClient(node.config.http_url) as log:
        await log.create_token("red", "write", streams="dead", groups=["*"])
        await log.create_stream("jobs")
        await log.produce("dead", forged(), create=True)
        assert [*await log.resend_all("dead")] == [0]


@pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)
@pytest.mark.parametrize("offsets", [(), ("0", "1")])
async def test_command_at_a_follower_names_the_forged_letter(
    cluster: list[Any], offsets: tuple[str, ...]
) -> None:
    async with AsyncClient(cluster[0].config.http_url, token=ROOT) as log:
        await log.create_token("red", "write", streams="dead", groups=["*"])
        await log.produce("dead", forged(), create=True)
        await fail_jobs(log, "a")
        server = ("--server", cluster[1].config.http_url)
        done = await cute_here("group", "resend", "dead", *offsets, *server, CUTE_TOKEN=ROOT)
        assert (done.code, done.stdout) == (1, b"dead 1 is at offset 1 of jobs\n")
        assert "dead 0 was not resent: " in done.stderr
        assert "may be forged" in done.stderr
        assert await values(log) == [b"a", b"a"]
