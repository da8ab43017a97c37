"""The options about a topic's partitions that several commands share."""

from __future__ import annotations

from typing import get_args

import click

from ....common.partitioners import Partitioner

all_partitions_option = click.option(
    "--all-partitions",
    is_flag=True,
    expose_value=False,
    help="Has no effect: a topic's name covers all partitions.",
)
partitioner_option = click.option(
    "--partitioner",
    type=click.Choice(get_args(Partitioner), case_sensitive=False),
    help="Hash keys with this in place of the topic's setting: murmur2 as in Kafka's Java client,"
    " crc32 as in librdkafka and kcat, or fnv1a as in Sarama.",
)
