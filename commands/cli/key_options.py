"""The options that send records to the partitions of their keys."""

from __future__ import annotations

from typing import get_args

import click

from ...client.partitions import Partitioner

by_key_option = click.option(
    "is_by_key",
    "--by-key",
    is_flag=True,
    help="Send each record to its key's partition, not to the first; see --partitioner.",
)
partitioner_option = click.option(
    "--partitioner",
    type=click.Choice(get_args(Partitioner), case_sensitive=False),
    help="The hash of --by-key: murmur2 as in Kafka's Java client (the default), or crc32 as in"
    " librdkafka, confluent-kafka and kcat.",
)
