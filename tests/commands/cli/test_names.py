"""Command names that new users guess, or know from other tools."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from cute_logger.commands.cli.main import GROUPS_OF_VERBS, cute
from cute_logger.commands.cli.transfer.produce import argument_text
from support.command import cute as cute_command
from support.command import cute_here
from support.scripted_node import Plays, ScriptedNode

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("status", "cluster status"),
        ("ls --json", "stream ls --json"),
        ("topics", "stream ls"),
        ("topic create orders", "stream create orders"),
        ("stream show orders", "stream info orders"),
        ("stream delete orders", "stream rm orders"),
        ("group show mailers", "group show mailers"),
        ("token rm billing", "token revoke billing"),
        ("group reset billing orders end", "group commit billing orders end"),
        ("consume orders", "tail orders"),
        ("help stream create", "stream create --help"),
        ("stream help create", "stream create --help"),
        ("help status", "cluster status --help"),
    ],
)
def test_aliases_resolve_to_commands(typed: str, meant: str) -> None:
    def resolved(text: str) -> tuple[click.Command | None, list[str]]:
        _, command, rest = cute.resolve_command(click.Context(cute), text.split())
        return command, rest

    assert resolved(typed) == resolved(meant)


def test_unknown_command_suggests_the_closest_one() -> None:
    with pytest.raises(click.UsageError) as refusal:
        cute.resolve_command(click.Context(cute), ["strem"])
    assert "'stream'" in refusal.value.format_message()


@pytest.mark.parametrize(("verb", "group"), GROUPS_OF_VERBS.items())
def test_bare_subcommand_suggests_its_group(verb: str, group: str) -> None:
    with pytest.raises(click.UsageError, match=f"Did you mean '{group} {verb}'"):
        cute.resolve_command(click.Context(cute), [verb])
    assert verb in cute.get_command(click.Context(cute), group).commands


async def test_flags_of_other_tools_are_accepted(node: ScriptedNode) -> None:
    await cute_here("produce", "s", "--server", node.url, stdin=b"a\n")
    read = ("read", "s", "--server", node.url)
    assert (await cute_here(*read, "-n", "1")).stdout == b"a\n"
    lacking = await cute_here(*read, "--since", "10m")
    assert (lacking.code, "minus, as in -10m" in lacking.stderr) == (2, True)


async def test_missing_stream_error_suggests_the_create_command(node: ScriptedNode) -> None:
    node.plays = [Plays.refuse(404, "unknown_stream", stream="copy")]
    done = await cute_here("import", "copy", "--server", node.url, stdin=b'{"value": "a"}\n')
    assert (done.code, "cute stream create copy" in done.stderr) == (1, True)


async def test_missing_backup_folder_is_not_an_empty_list(tmp_path: Path) -> None:
    assert (await cute_here("backup", "ls", str(tmp_path))).code == 0
    missing = await cute_here("backup", "ls", str(tmp_path / "nowhere"))
    assert (missing.code, "no such folder" in missing.stderr) == (1, True)


@pytest.mark.real
async def test_a_shell_completes_streams(node: ScriptedNode) -> None:
    variables = {"_CUTE_COMPLETE": "bash_complete", "COMP_CWORD": "2", "CUTE_SERVER": node.url}
    for typed, found in (("cute read or", b"plain,orders\n"), ("cute stream inf", b"plain,info\n")):
        assert (await cute_command(COMP_WORDS=typed, **variables)).stdout == found


def test_arguments_that_are_not_files_become_a_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("orders.txt").write_text("a\n")
    assert argument_text("orders.txt", ()) is None
    assert argument_text("-", ()) is None
    assert capsys.readouterr().err == ""
    assert argument_text("hello", ("world",)) == "hello world"
    assert "one record" in capsys.readouterr().err
    for wrong in (("order.txt",), ("orders.txt", "more.txt"), ("more", "orders.txt")):
        with pytest.raises(click.UsageError, match="cute produce"):
            argument_text(wrong[0], wrong[1:])


@pytest.mark.parametrize(
    "words",
    [
        *("order.created", "order.paid", "com.example.OrderPlaced", "v1.2.3", "ann@example.com"),
        *("[ERROR]", "part-*", "*", "5?", "a\\b", "https://example.com/a.csv", ".log"),
        *("rotated app.log", "sales report.csv", "a.b c.d", "GET /a /b", "events.jsno"),
    ],
)
def test_text_that_resembles_a_file_name_is_a_record(
    words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    first, *rest = words.split()
    assert argument_text(first, rest) == words
    assert f"no file has this name, so sending it as one record: {words}" in capsys.readouterr().err
