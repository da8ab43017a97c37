"""Commands that were probably meant otherwise name the spelling that works."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

import cute_logger
from cute_logger.client import AsyncClient, Record, SessionLost
from support.command import cute_here


@pytest.mark.real
@pytest.mark.parametrize(
    ("data", "options", "field"),
    [
        (b"customer,item\nc7,pear\nc8,fig\n", ["--rows"], "customer"),
        (b"Customer;item\r\nc7;pear\r\nc8;fig\r\n", ["--rows", "--if-offset=0"], "Customer"),
        (b'{"item": "pear"}\n{"customer": "c8"}\n', [], "customer"),
        (b'customer\n{"role": "customer"}\n', [], None),
    ],
)
async def test_key_that_names_a_field_gets_a_note(
    url: str, data: bytes, options: list[str], field: str | None
) -> None:
    done = await cute_here(
        "produce", "s", "--create", "--key=customer", *options, "--server", url, stdin=data
    )
    assert (done.code, done.stderr.count(f"--key-field {field or ''}")) == (0, bool(field))
    async with AsyncClient(url) as log:
        assert [record.key for record in await log.read("s")] == [b"customer"] * 2


@pytest.mark.real
async def test_create_with_empty_input_creates_the_stream(url: str) -> None:
    async with AsyncClient(url) as log:
        await log.create_stream("old", {"cleanup.policy": "compact"})
        for words in (["old", "--create"], ["new", "--create"], ["absent"]):
            assert (await cute_here("produce", *words, "--server", url, stdin=b"")).code == 0
        assert {stream.name for stream in await log.streams()} == {"old", "new"}


@pytest.mark.real
@pytest.mark.parametrize("term", ["ms=0.5", "/a/ms=0.5", 'ms="0.5"'])
async def test_advice_finds_a_number_in_another_notation(url: str, term: str) -> None:
    async with AsyncClient(url) as log:
        values = [
            Record.with_json({"ms": ms, "a": {"ms": ms}}) for ms in ["0.500"] + ["0.250"] * 30
        ]
        await log.produce("s", values, create=True)
    advice = (await cute_here("count", "s", term, "--server", url)).stderr
    assert "--text" not in advice
    terms = shlex.split(advice.partition("write ")[2])
    assert (await cute_here("count", "s", *terms, "--server", url)).stdout == b"1\n"


@pytest.mark.real
async def test_undated_lines_get_a_note_unless_the_user_has_chosen(
    url: str, tmp_path: Path
) -> None:
    (path := tmp_path / "a.log").write_text("ready\n")
    for number, options in enumerate([[], ["--undated=now"], ["--undated=file"]]):
        done = await cute_here(
            "ship", f"s{number}", str(path), "--create", *options, "--server", url
        )
        assert (done.code, "--undated file" in done.stderr) == (0, not options)


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("consume s --from-beginning", "--from 0"),
        ("consume s --group=billing", "consumer group"),
        ("read s --group billing", "consumer group"),
        ("produce s --bootstrap-server a", "with --server"),
        ("node --peers a:1,b:1", "with --cluster"),
        ("node --join 127.0.0.1:9101", "--join takes no address"),
        ("node --join=127.0.0.1:9101", "--join takes no address"),
        ("node --id n1 --data x --cluster n1=127.0.0.1:9101,", "trailing comma"),
        ("tail s --levl error", "--level"),
    ],
)
async def test_unknown_option_gets_advice(command: str, advice: str) -> None:
    done = await cute_here(*command.split())
    assert (done.code, advice in done.stderr, "'--from'" in done.stderr) == (2, True, False)


@pytest.mark.real
@pytest.mark.parametrize("command", ["produce", "import"])
@pytest.mark.parametrize("saved_as", ["cp1250", "utf-8-sig", "utf-16"])
async def test_encoding_applies_to_rows_without_a_mark(
    url: str, command: str, saved_as: str
) -> None:
    async with AsyncClient(url) as log:
        await log.create_stream("s")
        words = [command, "s", "--encoding=windows-1250", "--server", url]
        data = "key,value\n1,Łódź\n".encode(saved_as)
        assert (await cute_here(*words, stdin=data)).code == 2
        assert (await cute_here(*words, "--rows", stdin=data)).code == 0
        (record,) = await log.read("s")
        assert "Łódź" in record.value.decode()


@pytest.mark.real
async def test_time_field_takes_any_date_that_begins_with_its_year(url: str) -> None:
    data = b"at\n2026-01-31 09:00\n2026/01/31 09:00:00\n2026.1.31 9:00\n2026-01-31 9:00\n"
    words = ["produce", "s", "--create", "--rows", "--time-field=at", "--server", url]
    assert (await cute_here(*words, stdin=data)).code == 0
    assert (await cute_here(*words, stdin=b"at\n01/02/2026 09:00\n")).code == 1
    async with AsyncClient(url) as log:
        times = [record.timestamp for record in await log.read("s")]
    assert times == times[:1] * 4


@pytest.mark.real
async def test_after_that_was_meant_as_an_offset_is_reported(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncClient(url) as log:
        for _ in range(8):
            receipt = await log.produce("skipped", ["a"] * 10, create=True)
        await log.read("skipped", after=receipt.index)
        assert "offset=" not in caplog.text
        for _ in range(2):
            assert len(await log.read("skipped", after=3)) == 80
        assert caplog.text.count("use offset=") == 1
        with pytest.raises(SessionLost, match="use offset="):
            await log.read("skipped", after=10**9)


async def test_package_has_the_version_of_the_command() -> None:
    assert (await cute_here("--version")).stdout.decode().split()[-1] == cute_logger.__version__


@pytest.mark.parametrize(
    "line", ["delete s --key k", "rm s --keys k", "group rm g --yesterday", "stream trim s --ye"]
)
async def test_mistyped_option_is_never_corrected_to_yes(line: str) -> None:
    done = await cute_here(*line.split())
    assert done.code == 2
    assert "--yes" not in done.stderr.replace("--yesterday", "")


@pytest.mark.parametrize("line", ["purge s", "stream truncate s", "topic empty s"])
async def test_guess_at_emptying_a_stream_names_the_command(line: str) -> None:
    done = await cute_here(*line.split())
    assert (done.code, "cute stream trim NAME --before latest" in done.stderr) == (2, True)
