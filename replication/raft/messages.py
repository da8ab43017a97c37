"""The messages between nodes, and the frame that carries them.

A frame is little-endian:

    0   4   size of the message, bytes
    4   8   xxh3-64 of the message
    12      the message: msgpack, a tagged array (one of the classes below)

The size is checked against `FRAME_BYTES_MAX` before anything is allocated, the digest before
anything is decoded, and decoding checks every type, so that invalid input can only close its own
connection. Numbers are bounded by what files and logs can store, and never negative.
"""

from __future__ import annotations

import struct
from typing import NamedTuple, TypeAlias, cast

import msgspec
import xxhash

from ...storage.folder.node_mark import Succession
from ...storage.numbers import Number
from ...storage.wal.wal import Entry
from ..config import Port
from ..levels import FIRST_LEVEL
from ..model.cluster_status import Health
from ..model.memory import MemoryLimit

FRAME_BYTES_MAX = 64 << 20
FRAME_HEAD = struct.Struct("<IQ")
PROTOCOL = 3
NO_SNAPSHOT = 0


class BadFrame(Exception):
    """The peer sent an invalid frame: its connection is closed."""


class Opening(NamedTuple):
    """The end of a node's log when a run began; see `commit_marks.py`."""

    run_id: str
    last_index: Number
    last_term: Number


class CommitMark(NamedTuple):
    """A committed entry that a disk has for good, as one run of its node has stated."""

    disk_id: str
    run_id: str
    raft_index: Number
    term: Number


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """First frame of every connection: the dialling node, and the address of its HTTP server."""

    protocol: int
    node: str
    cluster_id: str | None
    http_url: str | None
    disk_id: str
    """Id of the sender's data folder."""
    raft: tuple[str, Port]
    """Address at which to dial the sender back."""
    members_index: Number
    """Raft index of the newest list of members in the sender's log."""
    target: str
    """Id of the node that the sender means to reach; addresses may be out of date."""
    level: Number = FIRST_LEVEL
    """The newest feature level that the sender supports. With the defaults, the `Hello` of every
    release can be read, and refused with its cause.
    """
    version: str | None = None
    """Version of the sender's build."""
    may_bootstrap: bool = True
    """True if the sender's disk is empty and it would bootstrap."""
    rack: str | None = None
    """The sender's rack, if it has one."""
    opening: Opening | None = None
    """The sender's log at its start; None only from releases that are refused."""
    root_proofs: tuple[bytes, ...] = ()
    """Proof of each of the sender's root tokens (`RootKeys`)."""
    held_level: Number | None = None
    """The level above which the sender asks the leader not to raise the cluster; None for none.

    Admission depends only on `level`, so a node that asks too late is still admitted.
    """

    @property
    def allowed_level(self) -> int:
        """The highest feature level to which the sender lets the cluster rise."""
        return self.level if self.held_level is None else min(self.level, self.held_level)

    @property
    def is_empty(self) -> bool:
        """True if the sender has no data that a new cluster could harm."""
        return self.may_bootstrap and self.cluster_id is None and not self.members_index


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """The only frame sent back on a connection: the dialled node refuses the dialler."""

    reason: str
    is_stranger: bool
    """True if the dialler is not a member, or not any more."""
    succession: Succession | None = None
    """The record that the dialler's cluster was replaced, if so."""
    has_leader: bool | None = None
    """Whether the refusing node belongs to a cluster that has a leader; set for non-members.

    A node that had a leader in the last seconds, or has just started, reports True.
    """
    cluster_id: str | None = None
    """The refusing node's cluster, if the dialler is refused for belonging to another one."""
    lost_mark: CommitMark | None = None
    """The entry that the dialler's disk has lost, if it is refused for that."""


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Raft's AppendEntries. `sequence` numbers the leader's messages; the reply echoes it."""

    term: Number
    sequence: Number
    commit_index: Number
    prev_index: Number
    prev_term: Number
    entries: list[Entry]
    """The entries; when sending, a pre-encoded `msgspec.Raw` from `pack_entries`."""


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A follower's reply. `next_index` follows the last verified entry, or says where to retry."""

    term: Number
    sequence: Number
    next_index: Number
    success: bool
    is_short: bool = False
    """True if the follower's disk is below its reserve."""
    is_full: bool = False
    """True if the follower's disk is so full that it takes no entries."""
    has_subscribers: bool = False
    """True if readers wait for records on the follower."""
    is_critical: bool = False
    """True if the follower's disk has space left only for the commands that free space."""


class CommitNotice(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """The commit index, when the leader has nothing else to send. It needs no reply.

    `commit_term` is the term of entry `commit_index`: a follower that has that entry with that term
    has all before it, too (Raft's log matching property).
    """

    term: Number
    commit_index: Number
    commit_term: Number


class Alive(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """A follower's keepalive while its AppendReply waits for the disk. It promises nothing."""

    term: Number
    sequence: Number = 0
    """The heartbeat that the follower has accepted, or 0."""


class Behind(msgspec.Struct, frozen=True, array_like=True):
    """A follower's replication lag: the committed entries after the Raft index `has_index`."""

    has_index: Number
    ms: Number
    """The age in ms of the oldest entry that the follower lacks; 0 if it lacks none."""
    bytes: Number


class Reach(msgspec.Struct, frozen=True, array_like=True):
    """A node's replication progress and, from a leader, the lag of its followers."""

    has_index: Number
    """Raft index up to which the sender's log is committed and durable."""
    fetched_bytes: Number | None
    """Bytes of a snapshot that the sender has fetched so far; None if it fetches none."""
    behind: dict[str, Behind]
    applied_index: Number = 0


class Report(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """A node's periodic report to its peers."""

    wall_ms: Number
    """The sender's wall clock, ms since the epoch."""
    health: Health | None = None
    sent_us: Number = 0
    """The sender's monotonic clock when it sent this."""
    echo: tuple[Number, Number] | None = None
    """`sent_us` of the receiver's newest report, and the microseconds since it arrived."""
    members: tuple[Number, tuple[str, ...]] | None = None
    """Raft index of the newest list of members in the sender's log, and their ids."""
    reach: Reach | None = None
    tenure_us: tuple[Number, Number] | None = None
    """Length and age of the minimum tenure that began when the sender handed over as too slow."""
    tenure_covers_disk: bool = True
    """False if that tenure does not protect a leader with a slow disk."""
    probe_bytes: Number = 0
    """From a leader, the size of the probes that its followers are to send to each other."""
    padding: bytes = b""
    """The payload of a probe, which the receiver echoes at once; see `LinkLoad`."""
    log_time: tuple[Number, Number] | None = None
    """From a leader, its term and its log time in ms."""
    memory: MemoryLimit | None = None
    """The sender's memory limit; None if it has none."""
    commit_mark: CommitMark | None = None
    """The sender's own mark."""


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    term: Number
    last_index: Number
    last_term: Number
    transfer: bool
    """True for a leadership transfer: voters then vote even if they have a live leader."""
    voter: str | None
    """The disk id whose vote is asked for; None if the candidate's log names no members."""


class Vote(msgspec.Struct, frozen=True, array_like=True, tag=4):
    term: Number


class PreVoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """A non-binding request for a vote, before the term is raised (Ongaro's thesis, 9.6)."""

    term: Number
    round: Number
    last_index: Number
    last_term: Number
    voter: str | None
    """The disk id whose vote is asked for, as in `VoteRequest`."""


class PreVoteReply(msgspec.Struct, frozen=True, array_like=True, tag=6):
    term: Number
    round: Number
    granted: bool


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The leader's order to its successor to start an election at once (thesis, section 3.10)."""

    term: Number


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """A follower's request for a Raft index that covers everything acknowledged so far."""

    request: Number
    term: Number = 0
    """The follower's term after its reads began, or 0."""


class ReadIndexReply(msgspec.Struct, frozen=True, array_like=True, tag=9):
    request: Number
    index: Number | None
    """The Raft index; None if the node does not lead, or lost its leadership meanwhile."""


class SnapshotOffer(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """The leader's offer of a snapshot, sent when a follower's next entry is no longer in the log.

    It counts as a heartbeat. `index` and `index_term` name the newest entry the snapshot covers,
    `size` is that of its checkpoint in bytes.
    """

    term: Number
    sequence: Number
    index: Number
    index_term: Number
    size: Number


class SnapshotRead(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """A request for bytes of the snapshot at Raft index `index`: of a segment or the checkpoint.

    With the index `NO_SNAPSHOT` it asks for a segment's bytes as far as the receiver has them.
    """

    request: Number
    index: Number
    stream_id: Number | None
    """The segment's stream; None for the checkpoint."""
    base_offset: Number
    position: Number
    length: Number
    generation: Number = 0
    """The segment's generation."""


class SnapshotData(msgspec.Struct, frozen=True, array_like=True, tag=12):
    request: Number
    data: bytes | None
    """The bytes asked for; None if this snapshot is gone, and the next offer names another."""


class RepairRead(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """A request for batches of a stream from `offset` on, by a node whose copy is damaged."""

    request: Number
    stream_id: Number
    offset: Number
    bytes_max: Number
    generation: Number = 0
    """The segment's compaction generation; batches of another generation would not fit."""


class RepairData(msgspec.Struct, frozen=True, array_like=True, tag=15):
    request: Number
    data: bytes | None
    """One or more whole batches as stored; None if the sender's are missing or damaged too."""


Message: TypeAlias = (
    Hello
    | AppendEntries
    | AppendReply
    | CommitNotice
    | Alive
    | Report
    | VoteRequest
    | Vote
    | PreVoteRequest
    | PreVoteReply
    | TimeoutNow
    | ReadIndexRequest
    | ReadIndexReply
    | SnapshotOffer
    | SnapshotRead
    | SnapshotData
    | RepairRead
    | RepairData
    | Refusal
)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


def pack_entries(entries: list[Entry]) -> list[Entry]:
    """Pack `entries` once; the result goes into the AppendEntries of every follower."""
    return cast("list[Entry]", msgspec.Raw(_encoder.encode(entries)))


def encode_frame(message: Message) -> tuple[bytes, bytes]:
    """Return head and body of the frame that carries `message`."""
    body = _encoder.encode(message)
    return FRAME_HEAD.pack(len(body), xxhash.xxh3_64_intdigest(body)), body


def decode_message(body: memoryview, digest: int) -> Message:
    """Return the message in a frame's body. Raises BadFrame if the digest or a type is wrong."""
    if xxhash.xxh3_64_intdigest(body) != digest:
        raise BadFrame("frame checksum mismatch")
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadFrame(str(error)) from None
