"""The table of workarounds for Kafka client libraries, and the recognition of a library.

Handlers test a field of `Quirks`, never a name. One more workaround is part of a group's replicated
metadata, which does not name the library: see `groups/member.py`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from .protocol.fields import Values


@dataclass(frozen=True, slots=True)
class Quirks:
    """The behaviors of a client library that the node works around."""

    adds_to_unknown_offset: bool = False
    """Adds a record's position even to the base offset -1, and reports false offsets."""
    asks_only_for_brokers: bool = False
    """Sends Metadata without topics even as a consumer; other clients do to find the controller."""
    consumer_ends_when_closed: bool = False
    """Its consumer exits or raises if it loses its only connection."""
    expects_fencing: bool = False
    """Recovers from a lost transaction only if it is told that it is fenced, as Kafka tells it."""
    fails_at_lost_transaction: bool = False
    """Cannot continue after the errors with which other clients abort a lost transaction."""
    fails_when_closed: bool = False
    """Can stop producing if its connection closes; asks a random broker for metadata anyway."""
    hangs_if_referred_at_start: bool = False
    """Never joins its group if the coordinator omits a broker that still owes it a response."""
    ignores_follower_errors: bool = False
    """Stays at a follower after NOT_LEADER, but leaves once a response does not name it."""
    keeps_epoch_at_abort: bool = False
    """Aborts a transaction with a batch in flight, and does not get a new epoch."""
    loses_group_coordinator: bool = False
    """Can hang after AddOffsetsToTxn until a connection closes: see `wake_ups.py`."""
    miscounts_down_brokers: bool = False
    """Reports all brokers as down, which ends kcat, once the coordinator and all but one are."""
    reads_only_from_replicas: bool = False
    """Follows the leader's advice only to a broker that is among the partition's replicas."""
    reconnects_to_same_broker: bool = False
    """Returns to a broker that closed its connection, for as long as Metadata lists it."""
    repeats_list_offsets: bool = False
    """Repeats a refused ListOffsets at the same broker; looks for the leader after a close."""
    retries_epoch_errors: bool = False
    """Retries a commit forever after FENCED_LEADER_EPOCH or UNKNOWN_LEADER_EPOCH."""
    reuses_aborted_sequences: bool = False
    """Reuses unacknowledged sequences after an abort; ends if they are out of order."""
    seeks_epoch_at_any_broker: bool = False
    """Needs seconds more to follow a referral if the leader refuses the referring node's epoch."""


NO_QUIRKS: Final = Quirks()
_LIBRDKAFKA_QUIRKS: Final = Quirks(
    adds_to_unknown_offset=True,
    asks_only_for_brokers=True,
    hangs_if_referred_at_start=True,
    loses_group_coordinator=True,
    miscounts_down_brokers=True,
    reuses_aborted_sequences=True,
)
LIBRARIES: Final[Mapping[str, Quirks]] = {
    # 0.12 and 0.15
    "aiokafka": Quirks(
        adds_to_unknown_offset=True, fails_when_closed=True, repeats_list_offsets=True
    ),
    # 4.3
    "apache-kafka-java": Quirks(
        fails_at_lost_transaction=True,
        reads_only_from_replicas=True,
        seeks_epoch_at_any_broker=True,
    ),
    # 3.0
    "kafka-python": Quirks(
        consumer_ends_when_closed=True,
        ignores_follower_errors=True,
        keeps_epoch_at_abort=True,
        reads_only_from_replicas=True,
        retries_epoch_errors=True,
    ),
    # 2.2
    "kafkajs": Quirks(reconnects_to_same_broker=True),
    # 1.7, and any other program that keeps librdkafka's default name
    "kcat": replace(_LIBRDKAFKA_QUIRKS, consumer_ends_when_closed=True),
    # franz-go 1.21
    "kgo": NO_QUIRKS,
    # 2.0 and 2.16
    "librdkafka": _LIBRDKAFKA_QUIRKS,
    # 1.50
    "sarama": Quirks(adds_to_unknown_offset=True, seeks_epoch_at_any_broker=True),
}
"""Quirks by library. The comments name the versions in which they were seen."""

_LIBRDKAFKA: Final = re.compile("rdkafka|^confluent-kafka")
_STREAMS_PRODUCER: Final = re.compile(r"-StreamThread-\d+(-\d+_\d+)?-producer\Z")
"""The end of a Kafka Streams producer's client id, which no setting changes."""
_STREAMS_QUIRKS: Final = replace(LIBRARIES["apache-kafka-java"], expects_fencing=True)
_UNNAMED_V0: Final = "(ApiVersions 0)"
_AIOKAFKA_VERSIONS: Final = {
    "Produce": (7,),
    "ListOffsets": (1, 2, 3),
    "Metadata": (1, 5),
    "FindCoordinator": (1,),
    "InitProducerId": (0,),
}
"""Versions of aiokafka's requests, which tell it from kafka-go: both send ApiVersions 0."""
_KAFKAJS_REQUEST: Final = ("Metadata", 6)
_RENAMED_V3: Final = "(ApiVersions 3)"
_LIBRDKAFKA_VERSIONS: Final = {"Produce": (7, 10), "FindCoordinator": (2,), "AddOffsetsToTxn": (0,)}
"""Versions that reveal librdkafka under any name: they are its newest, but not the node's."""


def software_of(version: int, fields: Values) -> str | None:
    """Return the library that an ApiVersions request names; versions below 3 have no name.

    A name that may hide a known library is replaced by the request's version.
    """
    if version == 0:
        return _UNNAMED_V0
    name = fields.get("software")
    if name == "librdkafka":
        return "kcat"
    # Wrappers such as Karafka have their own name, and mention librdkafka in their version.
    if _LIBRDKAFKA.search(f"{name} {fields.get('software_version')}"):
        return "librdkafka"
    return _RENAMED_V3 if version == 3 and name not in LIBRARIES else name


def quirks_of(software: str | None, client_id: str, request: str, version: int) -> Quirks:
    """Return the quirks of a request's client; `software` is the result of `software_of`.

    A library without a name is recognized by its request's version, or by its default client id.
    """
    if software == "apache-kafka-java" and _STREAMS_PRODUCER.search(client_id):
        return _STREAMS_QUIRKS
    if software is not None and software in LIBRARIES:
        return LIBRARIES[software]
    is_like_aiokafka = software == _UNNAMED_V0 and version in _AIOKAFKA_VERSIONS.get(request, ())
    if is_like_aiokafka or client_id.startswith("aiokafka"):
        return LIBRARIES["aiokafka"]
    if software == _RENAMED_V3 and version in _LIBRDKAFKA_VERSIONS.get(request, ()):
        return LIBRARIES["librdkafka"]
    if not software and (request, version) == _KAFKAJS_REQUEST:
        return LIBRARIES["kafkajs"]
    if not software and client_id.startswith("sarama"):
        return LIBRARIES["sarama"]
    if client_id.startswith(("rdkafka", "sarama")):  # the manual offers this to any client
        return Quirks(adds_to_unknown_offset=True)
    return NO_QUIRKS
