"""A topic's settings, as Kafka's clients set and read them.

Most have the same name and meaning here. Some have a fixed value: they are reported, and accepted
with that value. Those that only tune a broker are accepted and ignored, and those of features that
are missing here are accepted at Kafka's default. All others are refused.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from cute_logger.replication.model.types import StreamConfig
from cute_logger.replication.state.settings import PARTITIONER, POLICY, with_segment_default

from ...config import NodeConfig
from ...requests.writes.late_writes import check_on_leader
from ...setting_values import Number
from ...stream_settings import (
    STREAM_SETTINGS,
    StreamConfigError,
    complete_stream_config,
    parse_stream_config,
    with_defaults,
)
from ..broker import Cluster
from ..calls import Call, deduplicate
from ..listings import Listing, describe_each
from ..protocol.errors import (
    INVALID_CONFIG,
    INVALID_REQUEST,
    Refusal,
    controller_refusal_of,
    to_refusal,
)
from ..protocol.fields import Values
from ..protocol.messages import DESCRIBE_CONFIGS, MESSAGES
from ..shared_writes import existing_topic, refuse_if_missing, write_together
from .relay import forward_to_leader

TOPIC: Final = 2
BROKER: Final = 4
"""Kafka's resource type codes in config requests."""
SET: Final = 0
DELETE: Final = 1
APPEND: Final = 2
SUBTRACT: Final = 3
"""The operation codes of IncrementalAlterConfigs."""
_OWN: Final = 1
_DEFAULT: Final = 5
"""Kafka's config source codes: set on the topic, or the default."""
_TYPES: Final[Mapping[type, int]] = {bool: 1, str: 2, int: 5}
_OTHER_TYPES: Final[Mapping[str, int]] = {
    "max.message.bytes": 3,
    "segment.bytes": 3,
    "min.cleanable.dirty.ratio": 6,
    POLICY: 7,
}
"""Kafka's type codes (INT, DOUBLE, LIST) for settings whose default does not imply them."""
_EVER: Final = str(2**63 - 1)
_HUGE: Final = re.compile("[1-9][0-9]{16,18}")
_BILLIONS: Final = re.compile("[12][0-9]{9}")
_COMPRESSION: Final = "compression.type"
_AS_SENT: Final = "producer"
_LISTS: Final = ("follower.replication.throttled.replicas", "leader.replication.throttled.replicas")
_IGNORED: Final = (
    *_LISTS,
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.zstd.level",
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "index.interval.bytes",
    "local.retention.bytes",
    "local.retention.ms",
    "message.downconversion.enable",
    "message.format.version",
    "preallocate",
    "remote.copy.lag.bytes",
    "remote.copy.lag.ms",
    "remote.log.copy.disable",
    "remote.log.delete.on.disable",
    "segment.index.bytes",
    "segment.jitter.ms",
)
_AT_DEFAULT: Final[Mapping[str, tuple[str, ...]]] = {
    "errors.deadletterqueue.group.enable": ("false",),
    "message.timestamp.after.max.ms": (_EVER, "3600000"),  # an hour from Kafka 4.0 on
    "message.timestamp.before.max.ms": (_EVER,),
    "message.timestamp.difference.max.ms": (_EVER,),
    "remote.storage.enable": ("false",),
}
"""Settings of features that are missing here, with Kafka's defaults; they are not reported."""


def _fixed_settings(voters: int) -> dict[str, str]:
    """Return the Kafka topic settings that cannot be changed here, with their values."""
    return {
        "message.timestamp.type": "CreateTime",
        "min.insync.replicas": str(voters // 2 + 1),
        "unclean.leader.election.enable": "false",
    }


def _broker_settings(voters: int, config: NodeConfig) -> dict[str, str]:
    return _fixed_settings(voters) | {
        "auto.create.topics.enable": str(config.kafka_auto_create_topics).lower(),
        "default.replication.factor": str(voters),
        "delete.topic.enable": "true",
        "num.partitions": str(config.kafka_partitions),
        "offsets.topic.replication.factor": str(voters),
        "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
        "transaction.max.timeout.ms": str(config.kafka_transaction_timeout_max),
    }


def to_stream_config(given: Mapping[str, str | None], voters: int) -> StreamConfig:
    """Convert Kafka topic settings into a complete stream configuration. Raises Refusal."""
    config = _parse_config(complete_stream_config, given, voters)
    # Kafka's clients never see this setting, so replacing all others must not reset it.
    return {name: config[name] for name in config if name != PARTITIONER or name in given}


def _parse_config(
    parse: Callable[[Mapping[str, str]], StreamConfig],
    given: Mapping[str, str | None],
    voters: int,
) -> StreamConfig:
    own = {}
    fixed = {**_AT_DEFAULT, **{name: (value,) for name, value in _fixed_settings(voters).items()}}
    fixed["min.insync.replicas"] = tuple(map(str, range(voters // 2 + 1, 0, -1)))
    for name, text in given.items():
        if text is None or name in _IGNORED:
            continue  # as if it were not given
        value = text.strip()
        if name in fixed:
            if value.lower() not in map(str.lower, fixed[name]):
                raise Refusal(INVALID_CONFIG, f"{name} is fixed at {fixed[name][0]}, got {value}")
        elif (name, value) == (_COMPRESSION, _AS_SENT):
            own[name] = "none"
        elif name == POLICY:
            own[name] = ",".join(_list_items(value))
        else:
            own[name] = _without_limit(name, value)
    try:
        return parse(own)
    except StreamConfigError as error:
        raise Refusal(INVALID_CONFIG, f"{error.name}: {error}") from error


def _without_limit(name: str, value: str) -> str:
    """Translate a number that Kafka's users set to mean no limit, such as the largest `long`."""
    parse = STREAM_SETTINGS[name].parse if name in STREAM_SETTINGS else None
    if isinstance(parse, Number) and name == "segment.bytes" and _BILLIONS.fullmatch(value):
        return str(min(int(value), parse.high))
    if not (isinstance(parse, Number) and _HUGE.fullmatch(value)):
        return value
    if parse.low < 0:
        return "-1"
    return str(parse.high) if name.endswith(".ms") else value


def _list_items(listed: object) -> list[str]:
    """Return the distinct items of a comma-separated list."""
    return list(dict.fromkeys(filter(None, map(str.strip, str(listed or "").split(",")))))


def describe_settings(config: StreamConfig, voters: int, feature_level: int) -> list[Values]:
    """Return a stream's settings as entries of a DescribeConfigs response."""
    config = with_defaults(config)
    shown = with_segment_default(config, feature_level)
    entry = [
        {
            "name": name,
            "value": _format_value(name, shown[name]),
            "source": _DEFAULT if config[name] == setting.default else _OWN,
            "type": _OTHER_TYPES.get(name, _TYPES[type(setting.default)]),
            "help": setting.help,
        }
        for name, setting in STREAM_SETTINGS.items()
        if name != PARTITIONER  # MirrorMaker would copy it to brokers that refuse it
    ]
    return entry + _describe_fixed(_fixed_settings(voters))


def _describe_fixed(settings: Mapping[str, str]) -> list[Values]:
    return [
        {
            "name": name,
            "value": value,
            "is_fixed": True,
            "source": _DEFAULT,
            "type": _TYPES[str],
            "help": "fixed value; clients cannot change it",
        }
        for name, value in settings.items()
    ]


def _format_value(name: str, value: int | str | bool) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return _AS_SENT if (name, value) == (_COMPRESSION, "none") else str(value)


async def describe_configs(call: Call) -> Values | Listing:
    """Describe topics' and brokers' settings. The leader's apply, so a follower asks for those."""
    resources = deduplicate(call.fields["resources"], "type", "name")
    is_for_leader = not call.broker.is_leading and any(each["type"] == BROKER for each in resources)
    if is_for_leader and (response := await forward_to_leader(call, MESSAGES[DESCRIBE_CONFIGS])):
        return response
    described = describe_each(resources, partial(_describe_resource, call, call.broker.cluster))
    return Listing({"resources": described}, is_short=len(resources) == 1)


def _describe_resource(call: Call, cluster: Cluster, resource: Values) -> Values:
    response = {"type": resource["type"], "name": resource["name"]}
    try:
        settings = {each["name"]: each for each in _settings_of(call, cluster, resource)}
    except Exception as error:
        refusal = to_refusal(error)
        return response | {"error": refusal.number, "message": refusal.detail}
    if not call.fields["wants_help"]:
        settings = {name: each | {"help": None} for name, each in settings.items()}
    names = dict.fromkeys(resource["settings"] or settings)
    return response | {"settings": [settings[name] for name in names if name in settings]}


def _settings_of(call: Call, cluster: Cluster, resource: Values) -> list[Values]:
    voters = len(cluster.voters)
    if resource["type"] == BROKER:
        call.caller.check("read")
        racks = {str(node.id): node.rack for node in cluster.nodes}
        own = {"broker.rack": rack} if (rack := racks.get(resource["name"])) else {}
        return _describe_fixed(_broker_settings(voters, call.broker.context.config) | own)
    name = _topic_of(resource)
    call.check("read", stream=name)
    level = call.broker.context.live_replica().status.feature_level
    return describe_settings(call.broker.topics.config(name), voters, level)


def _topic_of(resource: Values) -> str:
    if resource["type"] != TOPIC:
        raise Refusal(INVALID_REQUEST, "unsupported resource type: expected a topic")
    return str(resource["name"])


async def alter_configs(call: Call) -> Values:
    """Replace a topic's settings; those not named go back to their defaults."""

    def changes_of(_: str, given: list[Values], voters: int) -> StreamConfig:
        return to_stream_config({each["name"]: each["value"] for each in given}, voters)

    return await _alter(call, changes_of)


async def incremental_alter_configs(call: Call) -> Values:
    """Handle IncrementalAlterConfigs: change only the named settings of a topic."""

    def changes_of(topic: str, given: list[Values], voters: int) -> StreamConfig:
        changes = {}
        for setting in given:
            name, operation = setting["name"], setting["operation"]
            if operation == SET or name in _LISTS:
                changes[name] = setting["value"]
            elif operation == DELETE:
                default = STREAM_SETTINGS[name].default if name in STREAM_SETTINGS else None
                changes[name] = _default_text(default)
            elif name == POLICY and operation in (APPEND, SUBTRACT):
                now = _list_items(with_defaults(call.broker.topics.config(topic))[POLICY])
                named = _list_items(setting["value"])
                left = [each for each in now if each not in named]
                changes[name] = ",".join(left + named if operation == APPEND else left)
            else:
                raise Refusal(INVALID_CONFIG, f"{name} is not a list: use SET or DELETE")
        return _parse_config(parse_stream_config, changes, voters)

    return await _alter(call, changes_of)


def _default_text(default: int | str | bool | None) -> str | None:
    return None if default is None else str(default).lower()


async def _alter(
    call: Call, changes_of: Callable[[str, list[Values], int], StreamConfig]
) -> Values:
    voters = len(call.broker.cluster.voters)

    async def alter(resource: Values) -> Values:
        response = {"type": resource["type"], "name": resource["name"]}
        try:
            name = _topic_of(resource)
            call.check("admin", stream=name)
            changes = changes_of(name, resource["settings"], voters)
            if call.fields["only_check"]:
                call.broker.topics.config(name)
            else:
                reads = call.broker.context.live_replica().reads
                await refuse_if_missing(call, partial(reads.find, name))
                check_on_leader(call.write, name, effect="alters")
                await call.broker.topics.alter(name, changes, call.timeout_s)
        except Exception as error:
            refusal = controller_refusal_of(error)
            response |= {"error": refusal.number, "message": refusal.detail}
        return response

    resources = call.fields["resources"]
    return {"resources": await write_together(resources, alter, partial(existing_topic, call))}
