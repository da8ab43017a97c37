from __future__ import annotations

import asyncio
import importlib.util
import os
import re
import subprocess
import sys

import click
import pytest

from cute_logger.commands.cli.main import COMMANDS, Command, LazyGroup
from cute_logger.commands.cli.main import cute as group
from support.scripted_node import ScriptedNode

pytestmark = pytest.mark.slow


def all_commands() -> list[tuple[str, ...]]:
    context = click.Context(group)
    names: list[tuple[str, ...]] = []
    assert isinstance(group, LazyGroup)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        names.append((name,))
        if isinstance(command, click.Group):
            names += [(name, inner) for inner in command.list_commands(context)]
    return names


@pytest.mark.parametrize("words", all_commands(), ids=" ".join)
def test_every_help_shows_an_example(words: tuple[str, ...]) -> None:
    command: click.Command | None = group
    context = click.Context(group, info_name="cute")
    for word in words:
        assert isinstance(command, click.Group)
        command = command.get_command(context, word)
        assert command is not None
        context = click.Context(command, info_name=word, parent=context)
    assert command is not None
    text = command.get_help(context)
    assert f"cute {' '.join(words)}" in text.split("xample", 1)[1]
    examples = text[text.rindex("Example") :].split("\n\n")[0].replace("\\\n", "")
    for line in examples.splitlines()[1:]:
        assert re.fullmatch(r" +(\S.* \| )?cute \S.*", line), "a wrapped example"
    assert not re.search(r"\S {2,}cute |Examples?: cute", examples), "several examples in a line"


def test_help_groups_commands_by_task_and_lists_the_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(COMMANDS, "history", Command("", "A command with a task."))
    monkeypatch.setitem(COMMANDS, "novel", Command("", "A command without one."))
    sections = {
        section.partition(":")[0]: re.findall(r"^  ([a-z]\S+) ", section, re.MULTILINE)
        for section in group.get_help(click.Context(group)).split("\n\n")[3:-2]
    }
    assert sections["Back up and export"] == ["backup", "export", "import", "history"]
    assert sections["Other commands"] == ["novel"]
    assert sorted(name for names in sections.values() for name in names) == sorted(COMMANDS)


@pytest.mark.parametrize("name", ["read", "search"])
def test_desc_and_reverse_are_one_option(name: str) -> None:
    command = group.get_command(click.Context(group), name)
    desc, reverse, neither = (
        command.make_context(name, ["s", *flags]).params
        for flags in (["--desc"], ["--reverse"], [])
    )
    assert desc == reverse != neither


@pytest.mark.real
def test_help_lists_every_command_without_loading_heavy_libraries() -> None:
    script = (
        "import sys; from cute_logger.commands.cli.main import run; code = run(['--help']);"
        "print(sorted({'aiohttp', 'asyncio', 'rich', 'msgpack'} & set(sys.modules)), code)"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=30
    )
    assert done.stdout.splitlines()[-1] == "[] 0"
    for name in COMMANDS:
        assert f"  {name} " in done.stdout


@pytest.mark.real
def test_node_imports_only_the_modules_it_needs() -> None:
    """Three nodes that start together compete for CPU time during their imports."""
    script = (
        "import gc, os, sys; from cute_logger.commands.cli.node import start\n"
        "before = dict(os.environ)\n"
        "with start.quick_imports(): import cute_logger.node.node\n"
        "spared = {'rich', 'prometheus_client', 'tomllib', 'cute_logger.client'}\n"
        "spared.add('cryptography.hazmat')\n"
        "print(sorted(spared & set(sys.modules)), os.environ == before, gc.isenabled())"
    )
    done = subprocess.run(
        [sys.executable, "-c", script],
        capture_output=True,
        text=True,
        timeout=30,
        env={**os.environ, "SSL_CERT_FILE": "/etc/own.pem"},
    )
    assert (done.stdout, done.stderr) == ("[] True True\n", "")


@pytest.mark.real
def test_up_imports_no_heavy_libraries() -> None:
    script = (
        "import sys, cute_logger.commands.cli.node.up;"
        "print(sorted({'aiohttp', 'rich', 'msgpack', 'msgspec'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=30
    )
    assert (done.stdout, done.stderr) == ("[]\n", "")


@pytest.mark.real
@pytest.mark.parametrize(
    ("command", "spared"),
    [
        ("stream.command", "client.api.reads"),
        ("group.command", "client.async_client"),
        ("reading.read", "client.sync_client"),
        ("transfer.produce", "client.sync_client"),
        ("transfer.import_", "replication.state.machine"),
        ("history", "replication.state.machine"),
        ("backup.command", "replication.raft.core"),
    ],
)
def test_command_does_not_import_a_large_part_that_it_does_not_use(command, spared) -> None:
    script = f"import sys, cute_logger.commands.cli.{command}; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60).split()
    assert importlib.util.find_spec(f"cute_logger.{spared}")
    assert f"cute_logger.{spared}" not in modules


@pytest.mark.real
async def test_client_command_imports_only_the_modules_it_needs(node: ScriptedNode) -> None:
    """Imports dominate the run time of a small command."""
    script = (
        "import asyncio, sys; unavoidable = set(sys.modules)\n"  # with pathlib, in Python 3.15
        "from cute_logger.commands.cli.main import run\n"
        f"assert run(['cluster', 'status', '--server', '{node.url}']) == 0\n"
        "spared = {'aiohttp', 'rich', 'lz4', 'crc32c', 'pathlib', 'email', 'http.client'}\n"
        "spared |= {f'cute_logger.client.{part}' for part in ('public', 'producer', 'consumer')}\n"
        "print(sorted((spared - unavoidable) & set(sys.modules)))"
    )
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", script], capture_output=True, text=True, timeout=60
    )
    assert (done.stdout.splitlines()[-1], done.stderr) == ("[]", "")
