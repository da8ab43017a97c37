"""`cute import` of history, and what `ls` and `verify` show."""

from __future__ import annotations

import json
import shutil

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cute_logger.client import Record
from support.awkward import ODD_JSON, ODD_MSGPACK

from .conftest import DAY_MS, OLD_MS, Site

pytestmark = pytest.mark.slow

ODD = [
    Record(None, key="tombstone"),
    Record(b"", key=b""),
    Record("grüß \0 \U0001f600", key=b"\xff", timestamp=0),
    Record(b"\xed\xa0\xbd", timestamp=2**63 - 1, offset=0),
    Record(b"a", timestamp=253_402_300_799_999, headers={"": "", "ü": "ö"}),
    Record(b"b", header_list=[("hop", "a"), ("hop", b"\xfe"), ("none", None), ("hop", "")]),
    Record(b"c", headers={"cute-header-list": "[1]"}),
    *map(Record, ODD_JSON + ODD_MSGPACK),
]


async def contents(site: Site, stream: str) -> list[tuple]:
    records = await site.log.read(stream)
    return [(r.key, r.value, r.timestamp, list(r.header_list)) for r in records]


async def values(site: Site, stream: str = "replay") -> str:
    return b"".join(each.value for each in await site.log.read(stream)).decode()


@pytest.mark.quick
async def test_import_returns_equal_records_to_their_partitions_once(site: Site) -> None:
    for name in ("logs", "replay"):
        await site.log.create_stream(name, partitions=2)
    await site.log.produce("logs@0", ODD)
    await site.log.produce("logs@1", ODD[::-1])
    expected = [await contents(site, name) for name in ("logs@0", "logs@1")]
    await site.copy()
    assert (await site.copy("--trim-older-than", "1ms"))["trimmed"] == len(ODD)
    for repeated in (0, 2 * len(ODD)):
        done = await site.cute("import", "replay", site.path / "stream=logs", "--json")
        assert json.loads(done.stdout)["repeated"] == repeated
        assert [await contents(site, name) for name in ("replay@0", "replay@1")] == expected
    done = await site.cute("import", "replay", site.path / "stream=logs", "--from", "1", code=1)
    assert "several partitions" in done.stderr


@pytest.mark.parametrize("is_file", [False, True])
async def test_plain_streams_keys_go_to_their_partitions(site: Site, is_file: bool) -> None:
    await site.log.create_stream("replay", partitions=3)
    await site.log.produce("logs", [Record("v", key=key) for key in "abcdef"], create=True)
    await site.copy()
    for _ in range(2):
        await site.cute(
            "import", "replay", site.files()[0] if is_file else site.path / "stream=logs"
        )
    records = await site.log.read("replay")
    expected = [await site.log.partition("replay", each.key) for each in records]
    assert ([each.stream for each in records], len(records)) == (expected, 6)


async def test_file_of_a_topics_first_partition_keeps_it(site: Site) -> None:
    for name in ("logs", "replay"):
        await site.log.create_stream(name, partitions=3)
    for name in ("logs@0", "logs@1"):
        await site.log.produce(name, [Record("v", key=key) for key in "abcdef"])
    await site.copy()
    await site.cute("import", "replay", site.files()[0])
    assert [each.stream for each in await site.log.read("replay")] == ["replay@0"] * 6


async def test_import_by_key_follows_the_commits_of_a_moved_key(site: Site) -> None:
    await site.log.create_stream("logs", partitions=2)
    await site.append("a", stream="logs@1")
    await site.append("b", at=OLD_MS + 1)
    await site.copy()
    await site.log.delete_stream("logs")
    history = site.path / "stream=logs"
    done = await site.cute("import", "replay", history, "--create", "--by-key")
    assert (await values(site), done.stderr) == ("ab", "")


async def test_import_selects_by_time_and_needs_only_those_files(site: Site) -> None:
    for value, hours in zip("abcde", (0, 49, 24, 48, 50), strict=True):
        await site.append(value, at=OLD_MS + hours * 3_600_000)
    await site.copy()
    site.files()[0].unlink()
    for name in ("replay", "rest", "one"):
        await site.log.create_stream(name)
    folder = site.path / "stream=logs"
    assert "--skip-gaps" in (await site.cute("import", "replay", folder, code=1)).stderr
    times = ("--from", OLD_MS + DAY_MS, "--to", OLD_MS + 50 * 3_600_000)
    await site.cute("import", "replay", f"{folder}/", *times)
    await site.cute("import", "rest", folder, "--skip-gaps")
    await site.cute("import", "one", site.files()[0])
    assert [await values(site, name) for name in ("replay", "rest", "one")] == ["bcd", "bcde", "c"]


async def test_import_from_an_offset_separates_records_of_one_millisecond(site: Site) -> None:
    for some in ("a", "bcd"):
        await site.append(*some, at=OLD_MS)
        await site.copy()
    await site.log.create_stream("replay")
    await site.cute("import", "replay", site.path / "stream=logs", "--from", "2")
    assert await values(site) == "cd"


async def test_import_does_not_mix_generations_unasked(site: Site) -> None:
    for some in ("ab", "x"):
        await site.append(*some)
        await site.copy("--new-generation")
        await site.log.delete_stream("logs")
    await site.log.create_stream("logs")
    assert "--generation 2" in (await site.cute("import", "logs", site.path, code=1)).stderr
    await site.cute("import", "logs", site.path, "--generation", "1")
    assert await values(site, "logs") == "ab"
    listed = json.loads((await site.cute("history", "ls", site.path, "--json")).stdout)
    assert [(g["generation"], g["end"], g["records"]) for g in listed["generations"]] == [
        (1, 2, 2),
        (2, 1, 1),
    ]


async def test_wrong_input_is_named(site: Site) -> None:
    await site.append("a")
    await site.copy()
    other, text = site.path / "other.parquet", site.path / "text.parquet"
    pq.write_table(pa.table({"value": ["a"]}), other)
    text.write_text("text")
    for words, code, expected in [
        (("import", "logs", other), 1, "got other columns"),
        (("import", "logs", text), 1, "invalid Parquet file"),
        (("import", "replay", site.path), 1, "expected LOCATION/stream=NAME"),
        (("import", "logs", site.path, "--generation", "2"), 1, "no files of generation 2"),
        (("import", "logs", site.path, "--to", "5"), 2, "expected a time"),
        (("import", "logs", site.path, "--from", "-5"), 2, "an offset from 0 on"),
        (("import", "logs", "--from", "-1d"), 2, "history only"),
        (("history", "verify", site.path / "typo"), 1, "has no history"),
        (("history", "copy", "logs,lgos", site.path), 1, "matches lgos"),
        (("history", "copy", "a/b", site.path), 2, "a/b"),
    ]:
        assert expected in (await site.cute(*words, code=code)).stderr


async def test_verify_finds_duplicate_files_and_lost_commits(site: Site) -> None:
    for value in "abc":
        await site.append(value)
        await site.copy()
    shutil.copy(site.files()[0], f"{site.files()[0]} copy.parquet")
    assert (
        "belongs to no commit" in (await site.cute("history", "verify", site.path, code=1)).stderr
    )
    (site.path / "_history/commits/logs/0/0/2.json").unlink()
    assert "commit 2 of logs" in (await site.cute("history", "verify", site.path, code=1)).stderr


@pytest.mark.parametrize("lost", ["0/0/1.json", "1"])
async def test_files_without_their_commits_are_not_passed_over(site: Site, lost: str) -> None:
    await site.log.create_stream("logs", partitions=2)
    await site.log.create_stream("replay")
    await site.log.produce("logs@1", "c")
    for value in "ab":
        await site.append(value)
        await site.copy()
    (site.path / "_history/commits/logs" / lost).rename(site.path.with_name("lost"))
    for words in (
        ("history", "verify", site.path),
        ("import", "replay", f"{site.path}/stream=logs"),
    ):
        assert "belongs to no commit" in (await site.cute(*words, code=1)).stderr


async def test_verify_finds_a_stream_that_lost_all_its_commits(site: Site) -> None:
    await site.append("a")
    await site.log.create_stream("orders")
    await site.log.produce("orders", "b")
    await site.cute("history", "copy", "logs,orders", site.path)
    shutil.rmtree(site.path / "_history/commits/orders")
    told = (await site.cute("history", "verify", site.path, code=1)).stderr
    assert "stream=orders" in told
    assert "belongs to no commit" in told
    words = ("import", "logs", f"{site.path}/stream=orders", "--skip-gaps")
    assert "has no history of orders" in (await site.cute(*words, code=1)).stderr


async def test_verify_finds_a_file_with_a_foreign_name(site: Site) -> None:
    await site.append("a")
    await site.copy()
    site.files()[0].with_name(".DS_Store").touch()
    await site.cute("history", "verify", site.path)
    shutil.copy(site.files()[-1], site.files()[-1].with_name("data_0.parquet"))
    assert "data_0" in (await site.cute("history", "verify", site.path, code=1)).stderr


async def test_skip_gaps_names_each_file_that_it_skips(site: Site) -> None:
    await site.log.create_stream("replay")
    for value in "abcd":
        await site.append(value, at=OLD_MS)
        await site.copy()
    orphan, _, missing, _ = site.files()
    (site.path / "_history/commits/logs/0/0/1.json").unlink()
    missing.unlink()
    told = (await site.cute("import", "replay", site.path / "stream=logs", "--skip-gaps")).stderr
    assert f"{orphan.name} belongs to no commit" in told
    assert f"{missing.name} is missing" in told
    assert await values(site) == "bd"


async def test_import_from_an_offset_needs_no_earlier_files(site: Site) -> None:
    await site.log.create_stream("replay")
    for value in "ab":
        await site.append(value, at=OLD_MS)
        await site.copy()
    site.files()[0].unlink()
    done = await site.cute("import", "replay", site.path / "stream=logs", "--from", "1")
    assert "missing" not in done.stderr
    assert await values(site) == "b"


async def test_import_fails_for_a_gap_in_its_range_except_at_offset_0(site: Site) -> None:
    """The second gap is in a commit without files."""
    for name in ("replay", "early", "late"):
        await site.log.create_stream(name)
    await site.append(*"ab")
    await site.log.trim("logs", 1)
    await site.copy()
    folder = site.path / "stream=logs"
    assert "lacks offsets 0 to 0" in (await site.cute("import", "early", folder)).stderr
    await site.append("c", at=OLD_MS + DAY_MS)
    await site.log.trim("logs", 3)
    await site.copy(code=1)
    await site.append("d", at=OLD_MS + 2 * DAY_MS)
    await site.copy()
    for options in ([], ["--from", 2], ["--from", OLD_MS + 1, "--to", OLD_MS + DAY_MS + 1]):
        told = (await site.cute("import", "replay", folder, *options, code=1)).stderr
        assert "lacks offsets 2 to 2. --skip-gaps" in told
    assert await values(site) == ""
    told = (await site.cute("import", "replay", folder, "--from", 1, "--skip-gaps")).stderr
    assert ("offsets 0 to 0" in told, "offsets 2 to 2" in told) == (False, True)
    await site.cute("import", "early", folder, "--to", OLD_MS)
    assert not (await site.cute("import", "late", folder, "--from", 3)).stderr
    assert [await values(site, name) for name in ("replay", "early", "late")] == ["bd", "b", "d"]


async def test_import_fails_for_a_gap_before_files_that_are_not_wanted(site: Site) -> None:
    await site.append("a")
    await site.copy()
    await site.append("b", at=OLD_MS + 1)
    await site.append("c", at=OLD_MS + DAY_MS)
    await site.log.trim("logs", 2)
    await site.copy(code=1)
    words = "import", "replay", site.path / "stream=logs", "--create"
    assert "offsets 1 to 1" in (await site.cute(*words, "--to", OLD_MS + 2, code=1)).stderr
    await site.cute(*words, "--from", OLD_MS + DAY_MS + 1)
