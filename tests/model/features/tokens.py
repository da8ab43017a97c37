"""Expired tokens: always refused, and reported for as long as a client presents them.

The run's own cluster has no root token, so it stores tokens but checks none. Its tables go through
all faults of the run, and are then examined in a restored cluster with access control.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Any, Literal, NamedTuple

from cute_logger.client import AsyncClient, OutcomeUnknown, Refused
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here

from ..model import expect
from ..run import DEADLINE_S, SETTINGS, Run, eventually, operation
from .backups import as_member, backup, location_of

ROOT = "r" * 40
LIFETIME_MS = 1
WARNING = re.compile(r"(?:the|an earlier) token \S+ is in use and expired")


class Issued(NamedTuple):
    name: str
    secret: str
    state: Literal["valid", "expired", "revoked"]


@operation(weight=2)
async def replace_token(run: Run) -> None:
    """Let a token expire, and create one that drops it from the list; perhaps revoke a name."""
    tokens, name = run.notes.setdefault("tokens", []), f"token-{len(run.steps)}"
    if tokens and run.random.random() < 0.4:
        await _revoke(run.log, tokens, run.random.choice(tokens).name)
    await _create(run.log, tokens, name, expires=True)
    await _create(run.log, tokens, run.random.choice([name, f"{name}-next"]), expires=False)
    await _revoke_by_secret(run.log, tokens[-1])
    await run.applied_index()  # the list is then at least as new
    listed = [each.name for each in await run.log.tokens()]
    expect("listed tokens", listed, [each.name for each in tokens if each.state == "valid"])


@operation(weight=0.05)
async def present_tokens(run: Run) -> None:
    """Present all tokens of the run, also after a new token and the leader's restart."""
    await replace_token(run)
    tokens = [*run.notes["tokens"]]
    async with (
        _guarded_copy(run) as cluster,
        AsyncClient(cluster.urls, token=ROOT, timeout=DEADLINE_S / 2) as log,
    ):
        await _create(log, tokens, "late", expires=True)
        await _present(run, cluster, tokens)
        await _create(log, tokens, run.random.choice(["late", "later"]), expires=False)
        await eventually(partial(_expect_warnings, run, cluster, tokens))

        leader = await cluster.leader()
        cluster.kill(leader)
        cluster.start(leader)
        await cluster.leader()
        await _present(run, cluster, tokens)
        await _delete_through_a_crash(cluster, log)
        await _restart_without_root_token(cluster, run.random.choice([*cluster.processes]))
    run.counts.update(f"{each.state} tokens presented" for each in tokens)


async def _delete_through_a_crash(cluster: ProcessCluster, log: AsyncClient) -> None:
    """Kill the leader among deletions. Each stream that is gone has one record that says so."""
    names = [f"audited-{number}" for number in range(16)]
    await asyncio.gather(*map(log.create_stream, names), return_exceptions=True)
    created = {each.name for each in await log.streams()}.intersection(names)
    leader = await cluster.leader()
    deletions = [asyncio.create_task(log.delete_stream(name)) for name in names]
    await asyncio.wait(deletions, return_when=asyncio.FIRST_COMPLETED)
    cluster.kill(leader)
    cluster.start(leader)
    await asyncio.gather(*deletions, return_exceptions=True)

    async def compare() -> None:
        gone = created - {each.name for each in await log.streams()}
        events = [record.json() for record in await log.read("_audit")]
        done = [each["request"] for each in events if each["outcome"] == "done"]
        recorded = [
            name for name in created for each in done if each == f"DELETE /v1/streams/{name}"
        ]
        expect("audited deletions", sorted(recorded), sorted(gone))

    await eventually(compare)  # a deletion with an unknown outcome can land between the two reads


async def _restart_without_root_token(cluster: ProcessCluster, node: str) -> None:
    """Start a killed node without its root token. It must exit, whatever its disk has."""
    cluster.kill(node)
    cluster.sites[node] = replace(cluster.sites[node], prefix=())
    cluster.start(node)
    code = await asyncio.to_thread(cluster.processes[node].wait, DEADLINE_S)
    expect(f"exit code of {node} without a root token", code, 2)


async def _create(log: AsyncClient, tokens: list[Issued], name: str, *, expires: bool) -> None:
    """Create a token; if it `expires`, wait until it has."""
    lifetime_ms = LIFETIME_MS if expires else None
    while True:
        try:
            secret = await log.create_token(name, "read", expires_in_ms=lifetime_ms)
            break
        except OutcomeUnknown:  # on a busy machine the leader can change at any time
            await _revoke(log, tokens, name)
    tokens.append(Issued(name, secret, "expired" if expires else "valid"))
    if expires:
        await asyncio.sleep(10 * LIFETIME_MS / 1000)


async def _revoke(log: AsyncClient, tokens: list[Issued], name: str) -> None:
    """Revoke all tokens with this name, if there are any. Presenting them shows the result."""
    while True:
        with suppress(OutcomeUnknown):
            try:
                await log.revoke_token(name)
            except Refused as error:
                expect(f"refusal to revoke {name}", error.code, "not_found")
            break
    tokens[:] = [each._replace(state="revoked") if each.name == name else each for each in tokens]


async def _revoke_by_secret(log: AsyncClient, token: Issued) -> None:
    """Give a secret in place of its name. Whichever node leads, the refusal has the name."""
    detail = None
    while detail is None:
        try:
            await log.revoke_token(token.secret)
            detail = "no refusal"
        except Refused as error:
            detail = error.detail
        except OutcomeUnknown:
            continue
    expect(f"{token.name} is named in {detail!r}", f"the token {token.name};" in detail, True)


@asynccontextmanager
async def _guarded_copy(run: Run) -> AsyncIterator[ProcessCluster]:
    """Yield three nodes with a root token: one restored from a backup, two from its snapshot."""
    folder = run.folder / f"guarded-{len(run.steps)}"
    folder.mkdir()
    (folder / "root").touch(0o600)
    (folder / "root").write_text(ROOT)
    cluster = ProcessCluster(folder, settings=SETTINGS)
    prefix = ("env", f"CUTE_ROOT_TOKEN_FILE={folder / 'root'}")
    cluster.sites = {name: replace(site, prefix=prefix) for name, site in cluster.sites.items()}
    cluster.variables["CUTE_TOKEN"] = ROOT
    await backup(run)
    target = ("--data", cluster.data_of("n1"), *as_member(cluster, "n1"))
    await run.cute("backup", "restore", location_of(run), "--no-archive", *target)
    cluster.start()
    try:
        await cluster.leader()
        yield cluster
    finally:
        cluster.kill(*cluster.processes)


async def _present(run: Run, cluster: ProcessCluster, tokens: list[Issued]) -> None:
    """Present each token to each node, and check the responses and the warnings."""

    async def expect_response(node: str, token: Issued) -> None:
        status, body = await _get(run, f"{cluster.url(node)}/v1/streams", token.secret)
        what = f"{node}: the {token.state} token {token.name}"
        # Not a Difference, which is retried: a node may be unready, but must never accept it.
        assert status != HTTPStatus.OK or token.state == "valid", f"{what} was accepted"
        expected = {
            "valid": (HTTPStatus.OK, None),
            "expired": (HTTPStatus.UNAUTHORIZED, f"the token {token.name} has expired"),
            "revoked": (HTTPStatus.UNAUTHORIZED, "unknown or revoked token"),
        }
        expect(what, (status, body.get("detail")), expected[token.state])

    for node in cluster.processes:
        for token in tokens:
            await eventually(partial(expect_response, node, token))
    await eventually(partial(_expect_warnings, run, cluster, tokens))


async def _expect_warnings(run: Run, cluster: ProcessCluster, tokens: list[Issued]) -> None:
    current = {each.name for each in tokens if each.state == "valid"}
    expected = sorted(
        f"{'an earlier' if each.name in current else 'the'} token {each.name} is in use and expired"
        for each in tokens
        if each.state == "expired"
    )
    for node in cluster.processes:
        status, body = await _get(run, f"{cluster.url(node)}/v1/cluster", ROOT)
        expect(f"{node}: HTTP status of its status", status, HTTPStatus.OK)
        expect(f"{node}: warnings of tokens", _warnings_in(body), expected)
    servers = ",".join(map(cluster.url, cluster.processes))
    done = await cute_here("doctor", "--json", "--server", servers, **cluster.variables)
    report = json.loads(done.stdout or "{}")
    expect(f"cute doctor: warnings of tokens {done.stderr}", _warnings_in(report), expected)


def _warnings_in(report: dict[str, Any]) -> list[str]:
    """Return the findings about tokens, without their times and advice."""
    found = (each for each in report.get("findings", []) if each["code"] == "token_expires")
    reasons = (each["reason"] for each in found)
    return sorted(match[0] if (match := WARNING.match(each)) else each for each in reasons)


async def _get(run: Run, url: str, secret: str) -> tuple[int, dict[str, Any]]:
    async with run.http.get(url, headers={"Authorization": f"Bearer {secret}"}) as response:
        return response.status, await response.json(content_type=None)
