"""Repeated options, and other settings of a node that keep a meaning which may surprise."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from cute_logger.client import AsyncClient
from cute_logger.commands.cli.node import start as node_command
from cute_logger.storage.folder.data_folder import DataFolder
from support.command import cute_here

MEMBERS = [f"--cluster=n{number}=127.0.0.1:910{number}" for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("words", "note"),
    [
        ("drill --faults pause-leader --faults=kill-leader", "--faults applies; to give several"),
        ("read s --max 1 --json --max 2", "--max applies"),
        ("stream list --server a:secret@a --server b", "--server applies"),
        ("--server a:secret@a --server b read s", "--server applies"),
        ("--server a read s --server b", None),
        ("read s --level info --level info --json --json", None),
        ("produce s --value a --value b", None),
        ("produce s --value --key=a --key=b", None),
    ],
)
async def test_dropped_value_gets_one_note(words: str, note: str | None) -> None:
    done = await cute_here(*words.split(), "--help")
    assert done.stderr.count(f"only the last {note or ''}") == bool(note), done.stderr
    assert "secret" not in done.stderr


@pytest.mark.real
@pytest.mark.parametrize(
    "words",
    [
        "produce s --key=a --key=b --tombstone",
        "count s --contains a --contains b",
        "group dismiss s --error a --error b",
        "token create t --role read --streams a --streams b",
    ],
)
async def test_repeated_selection_is_refused(url: str, words: str) -> None:
    done = await cute_here(*words.split(), "--server", url)
    assert (done.code, "expected once, got 2 times" in done.stderr) == (2, True)


@pytest.mark.real
async def test_last_value_of_other_options_wins(client: AsyncClient, url: str) -> None:
    await client.produce("s", [*"ab"], create=True)
    done = await cute_here("read", "s", "--max=2", "--max=1", "--server", url)
    assert (done.stdout, done.stderr) == (b"a\n", "cute: only the last --max applies\n")


@pytest.fixture
def logged(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The notes with which nodes would start; they exit instead."""
    logged: list[str] = []

    def run(config: object, read: object, notes: list[str]) -> int:
        logged.extend(notes)
        raise click.exceptions.Exit

    monkeypatch.setattr(node_command, "_run", run)
    monkeypatch.setattr(node_command.signal, "pthread_sigmask", lambda *_: None)
    return logged


async def test_only_a_new_node_that_would_be_alone_is_refused(
    tmp_path: Path, logged: list[str]
) -> None:
    node = ["node", "--id=n3", f"--data={tmp_path}"]
    done = await cute_here(*node, *MEMBERS)
    assert done.code == 2
    assert "alone, without n1, n2" in done.stderr
    assert not [*tmp_path.iterdir()]  # noqa: ASYNC240  # a small folder
    for options in (
        [*MEMBERS, "--join"],
        ["--cluster=n3=127.0.0.1:9", MEMBERS[2]],
        ["--cluster=placeholder", MEMBERS[2]],
        [MEMBERS[0], f"{MEMBERS[2]},n2=127.0.0.1:9102"],
    ):
        assert (await cute_here(*node, *options)).code == 0
    DataFolder.open(str(tmp_path), "n3").close()
    assert (await cute_here(*node, *MEMBERS)).code == 0
    assert ["only the last --cluster" in note for note in logged] == [True] * 5
    assert "only the last --cluster" in (await cute_here(*node, *reversed(MEMBERS))).stderr


async def test_relative_path_in_a_file_elsewhere_gets_a_note(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, logged: list[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "etc").mkdir()
    for name in ("node.toml", "etc/node.toml"):
        (tmp_path / name).write_text('id = "n1"\ndata = "data"\n')
        assert (await cute_here("node", MEMBERS[0], "--config", name)).code == 0
        assert (await cute_here("node", MEMBERS[0], "--config", name, "--data=other")).code == 0
    (note,) = logged
    assert f"means {tmp_path / 'data'};" in note


async def test_port_names_the_option_for_clients() -> None:
    assert "--http HOST:PORT" in (await cute_here("node", "--port=8101")).stderr
