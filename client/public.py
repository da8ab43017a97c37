"""The names that `cute_logger` and `cute_logger.client` export."""

from ..common.removed_jobs import RemovedJobs
from .async_client import AsyncClient
from .consumer.consumer import Consumer
from .errors import (
    BatchTooLarge,
    BeyondHighWatermark,
    ClientUnusable,
    ClusterUnreachable,
    ConditionFailed,
    CuteError,
    DiskFull,
    Forbidden,
    Gap,
    IdempotencyConflict,
    InvalidRequest,
    LeaseLost,
    LimitReached,
    MembershipConflict,
    MixedOutcome,
    NoLeader,
    NotCaughtUp,
    NotReady,
    OffsetTrimmed,
    OutcomeUnknown,
    OutOfOrderSequence,
    PartitionRequired,
    ProducerExpired,
    ProducerFenced,
    RecordTooLarge,
    Refused,
    SessionLost,
    ShuttingDown,
    StreamExists,
    Throttled,
    TooStale,
    TransactionUndone,
    Unauthenticated,
    Unavailable,
    UnknownGroup,
    UnknownIdempotencyKey,
    UnknownIndex,
    UnknownKey,
    UnknownStream,
)
from .log_handler import LogHandler
from .models.cluster import ClusterInfo, LimitInfo, NodeInfo
from .models.conditions import NoMatch, NoMatchAny, Unchanged
from .models.counts import Count, Counts
from .models.dead_letters import DeadLetter
from .models.descriptions import StreamInfo
from .models.groups import (
    CommitReceipt,
    GroupInfo,
    GroupPosition,
    JobCounts,
    KafkaMember,
    Lease,
    LeaseInfo,
    TxAppend,
    TxCommit,
    TxJob,
    TxReceipt,
)
from .models.indexes import IndexInfo, QueryResult, SearchPage
from .models.jobs import JobInfo
from .models.log import LogGap, LogPage
from .models.streams import Page, Receipt
from .models.tokens import TokenInfo
from .producer.producer import BatchingProducer
from .record import Record
from .sync_client import Client
from .sync_loops import SyncConsumer, SyncIterator, SyncWorker
from .sync_producer import SyncProducer
from .sync_table import SyncTable
from .table import Table
from .table_contents import Change
from .work.job import Job
from .work.worker import Worker

__all__ = [
    "AsyncClient",
    "BatchTooLarge",
    "BatchingProducer",
    "BeyondHighWatermark",
    "Change",
    "Client",
    "ClientUnusable",
    "ClusterInfo",
    "ClusterUnreachable",
    "CommitReceipt",
    "ConditionFailed",
    "Consumer",
    "Count",
    "Counts",
    "CuteError",
    "DeadLetter",
    "DiskFull",
    "Forbidden",
    "Gap",
    "GroupInfo",
    "GroupPosition",
    "IdempotencyConflict",
    "IndexInfo",
    "InvalidRequest",
    "Job",
    "JobCounts",
    "JobInfo",
    "KafkaMember",
    "Lease",
    "LeaseInfo",
    "LeaseLost",
    "LimitInfo",
    "LimitReached",
    "LogGap",
    "LogHandler",
    "LogPage",
    "MembershipConflict",
    "MixedOutcome",
    "NoLeader",
    "NoMatch",
    "NoMatchAny",
    "NodeInfo",
    "NotCaughtUp",
    "NotReady",
    "OffsetTrimmed",
    "OutOfOrderSequence",
    "OutcomeUnknown",
    "Page",
    "PartitionRequired",
    "ProducerExpired",
    "ProducerFenced",
    "QueryResult",
    "Receipt",
    "Record",
    "RecordTooLarge",
    "Refused",
    "RemovedJobs",
    "SearchPage",
    "SessionLost",
    "ShuttingDown",
    "StreamExists",
    "StreamInfo",
    "SyncConsumer",
    "SyncIterator",
    "SyncProducer",
    "SyncTable",
    "SyncWorker",
    "Table",
    "Throttled",
    "TokenInfo",
    "TooStale",
    "TransactionUndone",
    "TxAppend",
    "TxCommit",
    "TxJob",
    "TxReceipt",
    "Unauthenticated",
    "Unavailable",
    "Unchanged",
    "UnknownGroup",
    "UnknownIdempotencyKey",
    "UnknownIndex",
    "UnknownKey",
    "UnknownStream",
    "Worker",
]
