"""A secret that is given as a token's name is refused with that name, and stored nowhere."""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from cute_logger.client import AsyncClient, InvalidRequest, Refused
from cute_logger.node.requests.admission import audit
from cute_logger.node.requests.admission.access import Access, new_secret, token_digest
from cute_logger.replication.state.tokens import Token
from support.command import cute_here

pytestmark = pytest.mark.slow

ROOT = "q7Zk+Lw0/4hTn2VbXc9RyE1uGm5sJd8aPf3oKi6NxQA="
with_tokens = pytest.mark.parametrize("cluster", [{"root_token": ROOT}], indirect=True)


@pytest.fixture
async def log(cluster: list[Any], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    """Root's client. Every refusal is audited, and before its response."""
    monkeypatch.setattr(audit, "RESPONSE_S", 60.0)
    monkeypatch.setattr(audit, "QUIET_S", 0.0)
    monkeypatch.setattr("cute_logger.node.http.audited._REFUSAL_S", 60.0)
    async with AsyncClient(cluster[0].config.http_url, token=ROOT) as log:
        yield log


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def requests_with(name: str) -> list[tuple[str, str, dict[str, Any] | None]]:
    """Return the method, path and body of each request that takes a token's name."""
    return [
        ("DELETE", f"/v1/tokens/{quote(name, safe='')}", None),
        ("POST", "/v1/tokens", {"name": name, "role": "read"}),
        ("POST", "/v1/tokens", {"name": name, "role": "admin", "streams": ["invalid"]}),
        ("GET", f"/v1/clients?all_nodes=1&token={quote(name, safe='')}", None),
    ]


async def audited(log: AsyncClient) -> list[dict[str, Any]]:
    records = await log.read("_audit", limit=1000, consistency="linearizable")
    return [json.loads(record.value) for record in records]


def raft_log_of(node: Any) -> bytes:
    files = Path(node.config.data).rglob("*")
    return b"".join(file.read_bytes() for file in files if file.is_file() and "wal" in file.parts)


async def traces(cluster: list[Any], log: AsyncClient, caplog: pytest.LogCaptureFixture) -> bytes:
    """Return `_audit`, and the nodes' Raft logs, metrics, reports of clients and log lines."""
    lines = [vars(line) for line in caplog.records if line.name.startswith("cute_logger")]
    found = [repr([await audited(log), lines]).encode()]
    for node in cluster:
        for path in ("/metrics", "/v1/clients"):
            async with node.http.get(node.url(path), headers=bearer(ROOT)) as response:
                found.append(await response.read())
        found.append(raft_log_of(node))
    return b"".join(found)


@with_tokens
async def test_secret_is_refused_with_its_name_and_stored_nowhere(cluster, log, caplog) -> None:
    caplog.set_level(logging.DEBUG, "cute_logger")
    secret = await log.create_token("deploy", "admin")
    reader = await log.create_token("reader", "read")
    given = {secret: "deploy", f'"Bearer {secret}"\r': "deploy", f"cute_{secret}": "deploy"}
    given |= {ROOT: "root", f"CUTE_TOKEN={ROOT}": "root"}
    for node in cluster[:2]:
        await node.call("GET", "/v1/streams", status=200, headers=bearer(reader))  # it catches up
        for text, owner in given.items():
            for method, path, body in requests_with(text):
                refused = await node.refused(
                    method, path, "invalid_request", json=body, headers=bearer(ROOT)
                )
                assert f"the secret of the token {owner};" in refused["detail"]
                for code, token in ("forbidden", reader), ("unauthenticated", "wrong"):
                    refused = await node.refused(
                        method, path, code, json=body, headers=bearer(token)
                    )
                    assert "the secret" not in refused["detail"]
    assert [token.name for token in await log.tokens()] == ["deploy", "reader"]
    stored = await traces(cluster, log, caplog)
    assert token_digest(secret) in stored, "the Raft log was not searched"
    for each in (secret, ROOT, quote(ROOT, safe="")):
        assert each.encode() not in stored
    events = {(each["request"], each["outcome"]) for each in await audited(log)}
    for outcome in ("invalid_request", "forbidden"):
        assert ("DELETE /v1/tokens/(the secret of deploy)", outcome) in events


@with_tokens
async def test_mistyped_secret_is_not_stored_but_a_mistyped_name_is(cluster, log, caplog) -> None:
    caplog.set_level(logging.DEBUG, "cute_logger")
    secret = await log.create_token("deploy", "admin")
    name = "billing-production-eu-west-1-reader-2031"
    typos = [secret[:-1], secret[1:], secret[5:], ROOT[1:], "0123456789abcdef" * 3]
    for text in (*typos, name):
        with pytest.raises(Refused) as refused:
            await log.revoke_token(text)
        assert refused.value.code == "not_found"
        assert (text in refused.value.detail) == (text == name)
    stored = await traces(cluster, log, caplog)
    assert not [text for text in typos if text.encode() in stored]
    assert (await audited(log))[-1]["request"] == f"DELETE /v1/tokens/{name}"


@with_tokens
async def test_name_that_resembles_a_secret_stays_usable(cluster, log) -> None:
    for name in ("cute_x", new_secret()):
        await log.create_token(name, "read")
        with pytest.raises(InvalidRequest, match="already exists"):
            await log.create_token(name, "read")
        await log.revoke_token(name)
        created, refused, revoked = (await audited(log))[-3:]
        assert created["body"]["name"] == refused["body"]["name"] == name
        assert revoked["request"] == f"DELETE /v1/tokens/{name}"

    # Releases before 0.15 accept a secret as a name.
    secret = await log.create_token("deploy", "admin")
    misnamed = Token(secret, bytes(32), "read", (), (), None, None, None)
    await cluster[0].replica.tokens.create(misnamed, timeout_s=60)
    await log.revoke_token(secret)
    assert [token.name for token in await log.tokens()] == ["deploy"]
    assert secret not in repr(await audited(log))


@with_tokens
async def test_commands_fail_with_the_name_of_the_secret(cluster, log, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.commands.cli.token.FIRST_CONTACT_S", 60)
    secret = await log.create_token("deploy", "admin")
    follower = cluster[1]
    await follower.call("GET", "/v1/streams", status=200, headers=bearer(secret))  # it catches up
    create = f"token create {secret} --role read"
    for line in (
        f"token revoke {secret}",
        f"clients --token {secret}",
        create,
        f"{create} --if-missing",
        f"{create} --dry-run",
    ):
        done = await cute_here(*line.split(), "--server", follower.config.http_url, CUTE_TOKEN=ROOT)
        assert (done.code, done.stdout) == (1, b""), line
        assert "the secret of the token deploy" in done.stderr
        assert secret not in done.stderr


async def test_leader_that_is_cut_off_does_not_deny_that_a_token_exists(
    cluster, monkeypatch
) -> None:
    """A newer leader may have the token, and a retried revocation takes `not_found` for success."""
    leader = cluster[0]
    await leader.create("orders")
    monkeypatch.setattr(leader.replica._engine.core, "receive", lambda *_: None)
    path = "/v1/tokens/Billing-Production-EU-West-1-Reader?timeout_ms=100"
    await leader.refused("DELETE", path, "no_leader")


async def test_short_root_token_is_not_found_in_names(node: Any) -> None:
    access = Access(["admin", "next"], node.context.live_replica)
    owners = [access.secret_owner(text) for text in ("admin", "next\n", "admin-2")]
    assert owners == ["root", "root", None]
    access.set_roots(["twelve-chars"])
    assert access.secret_owner("Bearer twelve-chars") == "root"


async def test_cluster_that_checks_no_tokens_refuses_a_secret_too(node: Any) -> None:
    """Its tokens become valid once it gets a root token."""
    async with AsyncClient(node.config.http_url) as log:
        secret = await log.create_token("deploy", "admin")
        with pytest.raises(InvalidRequest, match="the secret of the token deploy;"):
            await log.revoke_token(secret)
    assert secret.encode() not in raft_log_of(node)
