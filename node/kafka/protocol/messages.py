"""The table of supported requests, with their versions and responses.

    KEY NAME OLDEST-NEWEST, flexible from a version on
        > fields of the request
        < fields of the response

    name kind           `[…]` is an array, `{…}` a structure; with `?` it may be null
    name kind 5+        only from version 5 on; 8-10: only in these
    name kind =-1       default, if a request's version lacks the field or a response omits it

Names of fields are ours, so that the same thing has one name everywhere. Their order, kinds and
versions are Kafka's (kafka.apache.org/protocol).

Produce is advertised from version 0, although records that old are refused: librdkafka sends gzip,
snappy and lz4 batches uncompressed to a broker that lacks those versions, even though it never uses
them.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple

from .fields import KINDS, LATEST, Array, Field, FieldType, Nullable, Structure

PRODUCE: Final = 0
FETCH: Final = 1
METADATA: Final = 3
SASL_HANDSHAKE: Final = 17
API_VERSIONS: Final = 18
DESCRIBE_CONFIGS: Final = 32
SASL_AUTHENTICATE: Final = 36

_TABLE: Final = """
0 Produce 0-11, flexible 9
> transactional_id text? 3+, acks int16, timeout_ms int32,
  topics [name text, partitions [index int32, records bytes]]
< topics [name text, partitions [index int32, error int16 =0, offset int64 =-1,
    append_time int64 2+ =-1, log_start_offset int64 5+ =-1,
    wrong_records [index int32, message text?] 8+ =empty, message text? 8+]],
  throttle_ms int32 1+ =0

1 Fetch 4-13, flexible 12
> replica int32, wait_ms int32, bytes_min int32, bytes_max int32, isolation int8, session int32 7+,
  session_epoch int32 7+ =-1,
  topics [name text 0-12, id uuid 13+, partitions [index int32, leader_epoch int32 9+ =-1,
    offset int64, fetched_epoch int32 12+ =-1, log_start_offset int64 5+, bytes_max int32]],
  forgotten [name text 0-12, id uuid 13+, partitions [int32]] 7+, rack text 11+
< throttle_ms int32 =0, error int16 7+ =0, session int32 7+ =0,
  topics [name text 0-12, id uuid 13+, partitions [index int32, error int16 =0,
    high_watermark int64 =-1, stable_offset int64 =-1, log_start_offset int64 5+ =-1,
    aborted [producer_id int64, offset int64]?, replica int32 11+ =-1, records bytes =empty]]

2 ListOffsets 1-7, flexible 6
> replica int32, isolation int8 2+,
  topics [name text, partitions [index int32, leader_epoch int32 4+ =-1, timestamp int64]]
< throttle_ms int32 2+ =0,
  topics [name text, partitions [index int32, error int16 =0, timestamp int64 =-1, offset int64 =-1,
    leader_epoch int32 4+ =-1]]

3 Metadata 0-12, flexible 9
> topics [id uuid 10+, name text?]?, may_create bool 4+ =1, wants_cluster_operations bool 8-10,
  wants_operations bool 8+
< throttle_ms int32 3+ =0, brokers [id int32, host text, port int32, rack text? 1+],
  cluster text? 2+, controller int32 1+,
  topics [error int16 =0, name text?, id uuid 10+, is_internal bool 1+ =0,
    partitions [error int16 =0, index int32, leader int32, leader_epoch int32 7+,
      replicas [int32], in_sync [int32], offline [int32] 5+ =empty] =empty,
    operations int32 8+ =-2147483648],
  operations int32 8-10 =-2147483648

8 OffsetCommit 2-9, flexible 8
> group text, generation int32, member text, instance text? 7+, keep_ms int64 2-4,
  topics [name text, partitions [index int32, offset int64, leader_epoch int32 6+ =-1,
    metadata text?]]
< throttle_ms int32 3+ =0, topics [name text, partitions [index int32, error int16 =0]]

9 OffsetFetch 1-9, flexible 6
> group text 0-7, topics [name text, partitions [int32]]? 0-7,
  groups [group text, member text? 9+, epoch int32 9+,
    topics [name text, partitions [int32]]?] 8+,
  only_stable bool 7+
< throttle_ms int32 3+ =0,
  topics [name text, partitions [index int32, offset int64 =-1, leader_epoch int32 5+ =-1,
    metadata text? ="", error int16 =0]] 0-7,
  error int16 2-7 =0,
  groups [group text,
    topics [name text, partitions [index int32, offset int64 =-1, leader_epoch int32 =-1,
      metadata text? ="", error int16 =0]],
    error int16 =0] 8+

10 FindCoordinator 0-4, flexible 3
> name text 0-3, type int8 1+ =0, names [text] 4+
< throttle_ms int32 1+ =0, error int16 0-3 =0, message text? 1-3, id int32 0-3, host text 0-3,
  port int32 0-3,
  coordinators [name text, id int32, host text, port int32, error int16 =0, message text?] 4+

11 JoinGroup 0-9, flexible 6
> group text, session_ms int32, rebalance_ms int32 1+ =-1, member text, instance text? 5+,
  protocol_type text, protocols [name text, metadata bytes], reason text? 8+
< throttle_ms int32 2+ =0, error int16 =0, generation int32 =-1, protocol_type text? 7+,
  protocol text? ="", leader text ="", skips_assignment bool 9+ =0, member text,
  members [member text, instance text? 5+, metadata bytes] =empty

12 Heartbeat 0-4, flexible 4
> group text, generation int32, member text, instance text? 3+
< throttle_ms int32 1+ =0, error int16 =0

13 LeaveGroup 0-5, flexible 4
> group text, member text 0-2, members [member text, instance text?, reason text? 5+] 3+
< throttle_ms int32 1+ =0, error int16 =0,
  members [member text, instance text?, error int16 =0] 3+ =empty

14 SyncGroup 0-5, flexible 4
> group text, generation int32, member text, instance text? 3+, protocol_type text? 5+,
  protocol text? 5+, assignments [member text, assignment bytes]
< throttle_ms int32 1+ =0, error int16 =0, protocol_type text? 5+, protocol text? 5+,
  assignment bytes =empty

15 DescribeGroups 0-5, flexible 5
> groups [text], wants_operations bool 3+
< throttle_ms int32 1+ =0,
  groups [error int16 =0, group text, state text ="", protocol_type text ="", protocol text ="",
    members [member text, instance text? 4+, client text, host text, metadata bytes,
      assignment bytes] =empty,
    operations int32 3+ =-2147483648]

16 ListGroups 0-5, flexible 3
> states [text] 4+ =empty, types [text] 5+ =empty
< throttle_ms int32 1+ =0, error int16 =0,
  groups [group text, protocol_type text, state text 4+, type text 5+] =empty

17 SaslHandshake 0-1
> mechanism text
< error int16 =0, mechanisms [text]

18 ApiVersions 0-4, flexible 3
> software text 3+, software_version text 3+
< error int16 =0, keys [key int16, oldest int16, newest int16], throttle_ms int32 1+ =0

19 CreateTopics 2-7, flexible 5
> topics [name text, partition_count int32, replica_count int16,
    assignments [index int32, brokers [int32]], settings [name text, value text?]],
  timeout_ms int32, only_check bool
< throttle_ms int32 =0,
  topics [name text, id uuid 7+, error int16 =0, message text?, partition_count int32 5+ =-1,
    replica_count int16 5+ =-1,
    settings [name text, value text?, is_fixed bool =0, source int8, is_secret bool =0]? 5+]

20 DeleteTopics 1-6, flexible 4
> topics [name text?, id uuid] 6+, names [text] 0-5, timeout_ms int32
< throttle_ms int32 =0, topics [name text?, id uuid 6+, error int16 =0, message text? 5+]

21 DeleteRecords 0-2, flexible 2
> topics [name text, partitions [index int32, offset int64]], timeout_ms int32
< throttle_ms int32 =0,
  topics [name text, partitions [index int32, log_start_offset int64 =-1, error int16 =0]]

22 InitProducerId 0-4, flexible 2
> transactional_id text?, transaction_ms int32, producer_id int64 3+ =-1,
  producer_epoch int16 3+ =-1
< throttle_ms int32 =0, error int16 =0, producer_id int64 =-1, producer_epoch int16 =-1

23 OffsetForLeaderEpoch 0-4, flexible 4
> replica int32 3+, topics [name text, partitions [index int32, current_epoch int32 2+ =-1,
    leader_epoch int32]]
< throttle_ms int32 2+ =0,
  topics [name text, partitions [error int16 =0, index int32, leader_epoch int32 1+ =-1,
    offset int64 =-1]]

24 AddPartitionsToTxn 0-3, flexible 3
> transactional_id text, producer_id int64, producer_epoch int16,
  topics [name text, partitions [int32]]
< throttle_ms int32 =0, topics [name text, partitions [index int32, error int16]]

25 AddOffsetsToTxn 0-3, flexible 3
> transactional_id text, producer_id int64, producer_epoch int16, group text
< throttle_ms int32 =0, error int16 =0

26 EndTxn 0-3, flexible 3
> transactional_id text, producer_id int64, producer_epoch int16, commits bool
< throttle_ms int32 =0, error int16 =0

28 TxnOffsetCommit 0-3, flexible 3
> transactional_id text, group text, producer_id int64, producer_epoch int16,
  generation int32 3+ =-1, member text 3+ ="", instance text? 3+,
  topics [name text, partitions [index int32, offset int64, leader_epoch int32 2+ =-1,
    metadata text?]]
< throttle_ms int32 =0, topics [name text, partitions [index int32, error int16 =0]]

32 DescribeConfigs 1-4, flexible 4
> resources [type int8, name text, settings [text]?], wants_synonyms bool, wants_help bool 3+
< throttle_ms int32 =0,
  resources [error int16 =0, message text?, type int8, name text,
    settings [name text, value text?, is_fixed bool =0, source int8, is_secret bool =0,
      synonyms [name text, value text?, source int8] =empty, type int8 3+, help text? 3+] =empty]

33 AlterConfigs 0-2, flexible 2
> resources [type int8, name text, settings [name text, value text?]], only_check bool
< throttle_ms int32 =0, resources [error int16 =0, message text?, type int8, name text]

36 SaslAuthenticate 0-2, flexible 2
> data bytes
< error int16 =0, message text?, data bytes =empty, for_ms int64 1+ =0

37 CreatePartitions 0-3, flexible 2
> topics [name text, partition_count int32, assignments [brokers [int32]]?], timeout_ms int32,
  only_check bool
< throttle_ms int32 =0, topics [name text, error int16 =0, message text?]

42 DeleteGroups 0-2, flexible 2
> groups [text]
< throttle_ms int32 =0, groups [group text, error int16 =0]

44 IncrementalAlterConfigs 0-1, flexible 1
> resources [type int8, name text, settings [name text, operation int8, value text?]],
  only_check bool
< throttle_ms int32 =0, resources [error int16 =0, message text?, type int8, name text]

47 OffsetDelete 0-0
> group text, topics [name text, partitions [index int32]]
< error int16 =0, throttle_ms int32 =0,
  topics [name text, partitions [index int32, error int16 =0]] =empty

60 DescribeCluster 0-1, flexible 0
> wants_operations bool, endpoints int8 1+ =1
< throttle_ms int32 =0, error int16 =0, message text?, endpoints int8 1+ =1, cluster text,
  controller int32, brokers [id int32, host text, port int32, rack text?],
  operations int32 =-2147483648

61 DescribeProducers 0-0, flexible 0
> topics [name text, partitions [int32]]
< throttle_ms int32 =0,
  topics [name text, partitions [index int32, error int16 =0, message text?,
    producers [producer_id int64, epoch int32, last_sequence int32, timestamp int64,
      coordinator_epoch int32 =-1, transaction_offset int64] =empty]]

66 ListTransactions 0-2, flexible 0
> states [text], producer_ids [int64], duration_ms int64 1+ =-1, pattern text? 2+
< throttle_ms int32 =0, error int16 =0, unknown_states [text] =empty,
  transactions [transactional_id text, producer_id int64, state text] =empty

68 ConsumerGroupHeartbeat 0-1, flexible 0
> group text, member text, epoch int32, instance text?, rack text?, rebalance_ms int32,
  topics [text]?, pattern text? 1+, assignor text?, owned [id uuid, partitions [int32]]?
< throttle_ms int32 =0, error int16 =0, message text?, member text?, epoch int32 =0,
  heartbeat_ms int32 =0, assignment {topics [id uuid, partitions [int32]]}?

69 ConsumerGroupDescribe 0-1, flexible 0
> groups [text], wants_operations bool
< throttle_ms int32 =0,
  groups [error int16 =0, message text?, group text, state text ="", epoch int32 =0,
    assignment_epoch int32 =0, assignor text ="",
    members [member text, instance text?, rack text?, epoch int32, client text, host text,
      topics [text], pattern text?, assignment {topics [id uuid, name text, partitions [int32]]},
      target {topics [id uuid, name text, partitions [int32]]}, type int8 1+ =1] =empty,
    operations int32 =-2147483648]
"""


class Message(NamedTuple):
    key: int
    name: str
    oldest: int
    newest: int
    flexible: int
    """The first flexible version, which uses compact lengths and tagged fields (KIP-482)."""
    request: Structure
    response: Structure


_HEAD: Final = re.compile(r"(\d+) (\w+) (\d+)-(\d+)(?:, flexible (\d+))?")
_TOKEN: Final = re.compile(r"[\[{,]|[\]}]\??|[^\s,\[\]{}]+")
_EMPTY: Final[Mapping[str, object]] = {"=empty": (), '=""': ""}
_ENDS: Final = (",", "]", "]?", "}", "}?")


def _parse_message(text: str) -> Message:
    head, fields = text.strip().split("\n> ")
    match = _HEAD.fullmatch(head)
    assert match is not None, head
    key, name, oldest, newest, flexible = match.groups(str(LATEST))
    request, response = (
        Structure(*_parse_fields(deque(_TOKEN.findall(part + "]")))[0])
        for part in fields.split("\n< ")
    )
    return Message(int(key), name, int(oldest), int(newest), int(flexible), request, response)


def _parse_fields(tokens: deque[str]) -> tuple[list[Field], str]:
    """Parse fields up to a closing bracket; return them and the bracket."""
    fields, end = [], ","
    while end == ",":
        name, kind = tokens.popleft(), _parse_type(tokens)
        since, until, default = 0, LATEST, None
        while tokens[0] not in _ENDS:
            said = tokens.popleft()
            if said.startswith("="):
                default = _EMPTY[said] if said in _EMPTY else int(said[1:])
            else:
                first, _, last = said.rstrip("+").partition("-")
                since, until = int(first), int(last or LATEST)
        fields.append(Field(name, kind, since, until, default))
        end = tokens.popleft()
    return fields, end


def _parse_type(tokens: deque[str]) -> FieldType:
    name = tokens.popleft()
    if name == "{":
        fields, end = _parse_fields(tokens)
        return Nullable(*fields) if end == "}?" else Structure(*fields)
    if name != "[":
        return KINDS[name]
    member: FieldType
    if tokens[1] in _ENDS:
        member, end = KINDS[tokens.popleft()], tokens.popleft()
    else:
        fields, end = _parse_fields(tokens)
        member = Structure(*fields)
    return Array(member, may_be_null=end == "]?")


MESSAGES: Final[Mapping[int, Message]] = {
    message.key: message for message in map(_parse_message, _TABLE.strip().split("\n\n"))
}
