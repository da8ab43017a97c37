"""Tokens in the replicated state."""

from __future__ import annotations

from hashlib import sha256

import pytest
from msgspec.structs import replace

from cute_logger.commands.backup.fingerprint import Fingerprint
from cute_logger.replication import levels
from cute_logger.replication.errors import InvalidRequest, NotReady, UnknownToken
from cute_logger.replication.state import tokens
from cute_logger.replication.state.batch_cache import BatchCache
from cute_logger.replication.state.commands import CreateToken, DeleteToken
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.sections import Snapshot, restore
from cute_logger.replication.state.tokens import Token
from support.applied import Applied, lower
from support.replicas import MakeCluster
from support.waiting import until


def token(name: str, secret: str = "", ends_at: int | None = None) -> Token:
    digest = sha256((secret or name).encode()).digest()
    return Token(name, digest, "write", ("orders*",), ("*",), ends_at, None, 100)


@pytest.fixture
def applied() -> Applied:
    return Applied()


def names(machine: StateMachine) -> list[str]:
    return [each.name for each in machine.tokens.dump()]


def test_a_token_is_found_by_its_digest_until_it_is_revoked(applied: Applied) -> None:
    billing = token("billing")
    assert applied(CreateToken(billing, applied.now)) is None
    assert applied.machine.tokens.find(billing.digest) == billing
    assert applied(DeleteToken("billing", applied.now)) is None
    assert applied.machine.tokens.find(billing.digest) is None
    assert isinstance(applied(DeleteToken("billing", applied.now)), UnknownToken)


def test_a_name_in_use_is_refused_and_its_token_stays(applied: Applied) -> None:
    first = token("billing", "first")
    applied(CreateToken(first, applied.now))
    second = applied(CreateToken(token("billing", "second"), applied.now))
    assert isinstance(second, InvalidRequest)
    assert applied.machine.tokens.dump() == [first]


def test_expired_tokens_are_removed_when_another_is_created(applied: Applied) -> None:
    applied(CreateToken(token("short", ends_at=2_000), 1_000))
    applied(CreateToken(token("long", ends_at=3_000), 1_999))
    assert names(applied.machine) == ["short", "long"]
    applied(CreateToken(token("short", "again"), 2_000))
    assert names(applied.machine) == ["long", "short"]


def expire(applied: Applied, *names: str) -> None:
    """Create tokens that have expired, and drop them."""
    for name in names:
        applied(CreateToken(token(name, ends_at=1), applied.now))
    applied(CreateToken(token("next"), applied.now), DeleteToken("next", applied.now))


def test_dropped_token_is_remembered_in_checkpoints_until_it_is_revoked(applied: Applied) -> None:
    expire(applied, "billing")
    restored = StateMachine(BatchCache(0), 0)
    restore(list(Snapshot(applied.machine).sections({})), restored)
    digest = token("billing").digest
    assert restored.tokens.find(digest) is None
    assert restored.tokens.find_expired(digest) == tokens.ExpiredToken("billing", digest, 1)
    assert len(restored.tokens) == 0

    assert applied(DeleteToken("billing", applied.now)) is None
    assert applied.machine.tokens.find_expired(digest) is None
    assert isinstance(applied(DeleteToken("billing", applied.now)), UnknownToken)


def test_only_the_last_dropped_tokens_are_remembered(
    applied: Applied, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tokens, "EXPIRED_TOKENS_MAX", 2)
    expire(applied, *"abc")
    assert [each.name for each in applied.machine.tokens.dump_expired()] == ["b", "c"]


def test_dropped_token_is_forgotten_below_level_9() -> None:
    applied = Applied(level=levels.EXPIRED_TOKENS - 1)
    expire(applied, "billing")
    assert applied.machine.tokens.dump_expired() == []
    assert isinstance(applied(DeleteToken("billing", applied.now)), UnknownToken)


def test_token_count_is_bounded(applied: Applied, monkeypatch: pytest.MonkeyPatch) -> None:
    lower(monkeypatch, "tokens", 2)
    results = applied(*(CreateToken(token(name), applied.now) for name in "abc"))
    assert results[:2] == [None, None]
    assert isinstance(results[2], InvalidRequest)


def test_checkpoint_keeps_tokens(applied: Applied) -> None:
    applied(CreateToken(token("a"), applied.now), CreateToken(token("b"), applied.now))
    restored = StateMachine(BatchCache(0), 0)
    restore(list(Snapshot(applied.machine).sections({})), restored)
    assert restored.tokens.dump() == applied.machine.tokens.dump() == [token("a"), token("b")]


async def test_every_node_knows_the_tokens_once_caught_up(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    billing = token("billing")
    await leader.tokens.create(billing, timeout_s=60)
    for node in cluster.running.values():
        await until(lambda node=node: node.tokens.all() == [billing], f"{node.id} to know it")

    away = next(name for name in cluster.running if name != leader.id)
    await cluster.stop(away)
    await (await cluster.leader()).tokens.revoke("billing", timeout_s=60)
    await cluster.start(away)
    back = cluster.running[away]
    if not back.reads.is_synced:
        with pytest.raises(NotReady):  # it would still take the token
            back.tokens.find(billing.digest)
    await until(lambda: back.reads.is_synced, "it to catch up")
    assert back.tokens.find(billing.digest) is None


def test_verification_accepts_a_checkpoint_from_which_an_older_build_dropped_a_lifetime() -> None:
    replayed, stored = StateMachine(BatchCache(0), 0), StateMachine(BatchCache(0), 0)
    replayed.tokens.load([replace(token("job", ends_at=99), lifetime_ms=9)])
    stored.tokens.load([token("job", ends_at=99)])
    assert Fingerprint(stored, {}).describe_difference(replayed) is None
    stored.tokens.load([token("job", ends_at=98)])
    assert "TokenRows" in Fingerprint(stored, {}).describe_difference(replayed)
