"""The meaning of a topic's name in each command."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import click

from cute_logger.client import AsyncClient
from cute_logger.commands.cli.main import cute as root_command
from support.command import cute

from ..conftest import leading, node_config
from .rows import (
    DEAD_LETTERS,
    LOG_LINES,
    NO_STREAM,
    PARTITION_COUNT,
    VALUES,
    Call,
    Covers,
    Signals,
    Table,
    Topic,
    contains,
    create_topics,
    is_altered,
    is_deleted,
    names_all_partitions,
)


def commands_with_a_stream(group: click.Group = root_command, prefix: str = "") -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands_with_a_stream(command, f"{prefix}{name} ")
        elif any(map(_may_name_a_stream, command.params)):
            yield prefix + name


def _may_name_a_stream(parameter: click.Parameter) -> bool:
    if isinstance(parameter, click.Argument) and parameter.name in ("name", "pattern"):
        return True
    return parameter.name in ("stream", "streams", "topic")


def run(*lines: str) -> Call:
    """Return a call that runs the commands, and gives the output of the last."""

    async def call(topic: Topic) -> str:
        return [await topic.cute(line) for line in lines][-1]

    return call


def each_key(line: str) -> Call:
    async def call(topic: Topic) -> list[str]:
        return [await topic.cute(line.replace("KEY", key)) for key in VALUES]

    return call


async def tail(topic: Topic) -> bytes:
    done = await cute("tail", topic.name, "-n", "99", "--server", topic.node.config.http_url)
    return done.stdout


async def export_stopped_node(topic: Topic) -> str:
    async with (
        leading(node_config(topic.folder)) as node,
        AsyncClient([node.config.http_url]) as log,
    ):
        await create_topics([replace(topic, node=node, log=log)])
    return await topic.cute(f"log export {node.config.data} --stream TOPIC")


async def import_own_export(topic: Topic) -> None:
    (topic.folder / "export").write_text(await topic.cute("export TOPIC"))
    await topic.cute("import TOPIC FOLDER/export")


async def has_each_key_twice_in_one_partition(topic: Topic, result: object) -> bool:
    records = (await topic.log.read_log_page(topic.name)).records
    places = {(record.key, record.stream) for record in records}
    return (len(places), len(records)) == (len(VALUES), 2 * len(VALUES))


async def is_empty(topic: Topic, result: object) -> bool:
    return (await topic.log.count(topic.name)).total == 0


async def has_group_at_the_end(topic: Topic, result: object) -> bool:
    positions = (await topic.log.group(topic.name)).streams
    return [position.lag for position in positions] == [0] * PARTITION_COUNT


async def last_has_index(topic: Topic, result: object) -> bool:
    return bool(await topic.log.indexes(topic.partitions[-1]))


async def last_has_no_index(topic: Topic, result: object) -> bool:
    return not await last_has_index(topic, result)


INDEX_ALL = "index create TOPIC by-key key --all-partitions"
HISTORY = "history copy TOPIC FOLDER"
COMMANDS: Table = {
    "backup restore-stream": [
        Covers(
            run(
                "backup create FOLDER",
                "stream rm TOPIC --yes",
                "backup restore-stream FOLDER TOPIC",
                "read TOPIC",
            )
        )
    ],
    "bench": "it creates its own streams",
    "clients": "clients are counted under a topic's name, whatever the partition",
    "count": [Covers(run("count TOPIC"), contains(str(len(VALUES))))],
    "export": [Covers(run("export TOPIC"))],
    "get": [Covers(each_key("get TOPIC KEY"))],
    "group commit": [
        Signals(run("group commit TOPIC TOPIC 1"), "each partition has its own offsets"),
        Covers(run("group commit TOPIC TOPIC latest --all"), has_group_at_the_end),
    ],
    "group dead-letters": DEAD_LETTERS,
    "group dismiss": DEAD_LETTERS,
    "group info": [Covers(run("group info TOPIC --json"), names_all_partitions)],
    "group ls": [Covers(run("group ls TOPIC --json"), names_all_partitions)],
    "group resend": DEAD_LETTERS,
    "group rm": NO_STREAM,
    "group show": [Covers(run("group show TOPIC"), names_all_partitions)],
    "history copy": [Covers(run(HISTORY), names_all_partitions)],
    "history expire": [
        Covers(run(HISTORY, "history expire FOLDER TOPIC --older-than 1ms"), names_all_partitions)
    ],
    "history ls": [Covers(run(HISTORY, "history ls FOLDER TOPIC"), contains("TOPIC\t2\t"))],
    "history verify": [Covers(run(HISTORY, "history verify FOLDER TOPIC"), contains("TOPIC\t2\t"))],
    "import": [Covers(import_own_export, has_each_key_twice_in_one_partition)],
    "index create": [
        Signals(run("index create TOPIC other header:a"), "add --all-partitions"),
        Covers(run(INDEX_ALL), last_has_index),
    ],
    "index ls": [Signals(run("index ls TOPIC"), "cute index ls TOPIC@1")],
    "index rm": [
        Signals(run("index rm TOPIC by-key"), "use --all-partitions"),
        Covers(run(INDEX_ALL, "index rm TOPIC by-key --all-partitions"), last_has_no_index),
    ],
    "log dump": "it shows a stopped node's files, and each partition has its own",
    "log export": [Covers(export_stopped_node)],
    "produce": [
        Signals(run("produce TOPIC --value v"), "--by-key"),
        Signals(run("produce TOPIC --key k1 --tombstone"), "--all-partitions"),
        Covers(
            each_key("produce TOPIC --key KEY --value v --by-key --partitioner crc32"),
            has_each_key_twice_in_one_partition,
        ),
        Covers(
            each_key("produce TOPIC --key KEY --tombstone --all-partitions"),
            has_each_key_twice_in_one_partition,
        ),
    ],
    "read": [Covers(run("read TOPIC"))],
    "search": [
        Signals(run("search TOPIC by-key --prefix k"), "add --all-partitions"),
        Signals(run("search TOPIC by-key --eq k1"), "add --all-partitions"),
        Signals(run("search TOPIC by-key=absent"), "add --all-partitions"),
        Signals(run("search TOPIC header:a!=b"), "add --all-partitions"),
        Covers(run("search TOPIC by-key --prefix k --all-partitions")),
    ],
    "ship": LOG_LINES,
    "stream alter": [Covers(run("stream alter TOPIC --config retention.records=77"), is_altered)],
    "stream create": [
        Covers(run("stream create TOPIC --update --config retention.records=77"), is_altered)
    ],
    "stream digest": [Covers(run("stream digest TOPIC"), names_all_partitions)],
    "stream info": [
        Signals(run("stream info TOPIC"), f"the first of {PARTITION_COUNT} partitions")
    ],
    "stream ls": [Covers(run("stream ls TOPIC"), names_all_partitions)],
    "stream rm": [Covers(run("stream rm TOPIC --yes"), is_deleted)],
    "stream trim": [
        Signals(run("stream trim TOPIC --before 1"), "--before TIME or latest"),
        Signals(run("stream trim TOPIC --before 1 --dry-run"), "--before TIME or latest"),
        Covers(run("stream trim TOPIC --before latest --yes"), is_empty),
    ],
    "tail": [Covers(tail)],
    "token create": "its patterns are matched against a topic's name, whatever the partition",
    "token revoke": NO_STREAM,
}
