"""`cute doctor`: a health verdict and a list of problems."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Final, TypeVar
from urllib.parse import urlsplit

import click

from cute_logger.client.api.cluster import ClusterCalls
from cute_logger.client.api.groups import GroupCalls
from cute_logger.client.errors import CuteError
from cute_logger.client.models.cluster import ClusterInfo
from cute_logger.client.transport.endpoints import without_password
from cute_logger.client.transport.trust import load_ca_context, system_tls_context

from ..connect import async_command, create_client, json_option, server_option, server_urls
from ..output import print_json
from .findings import Finding, Survey, diagnose, notes
from .quorum import tolerable_failures, voters_of

T = TypeVar("T")

VERDICTS: Final = ("fine", "attention", "down")
"""The verdict for each exit code."""
RESPONSE_S: Final = 2.0
"""Time after which a node counts as unresponsive."""


@click.command(epilog="Example: cute doctor --server http://10.0.0.1:8101")
@server_option
@json_option
@async_command
async def doctor(server: str | None, as_json: bool) -> int:
    """Check the cluster's health and list any problems, most serious first.

    Exit status: 0 if healthy, 1 if something needs attention, 2 if appends are not possible. Each
    finding names its runbook in docs/runbooks.
    """
    survey = await survey_cluster(server_urls(server))
    findings = diagnose(survey)
    code = _exit_code(findings)
    if as_json:
        print_json(build_report(survey))
        return code
    info = survey.best_view() if survey.views else None
    print(f"{VERDICTS[code]}: {_summary(info, findings)}")
    site = f"{min(survey.views).rstrip('/')}/" if survey.views else ""  # nodes serve the runbooks
    for finding in [*findings, *notes(survey)]:
        where = f" [{finding.address}]" if finding.address is not None else ""
        print(f"- {finding.reason}{where}\n  see {site}docs/runbooks/{finding.runbook}.md")
    return code


def _exit_code(findings: list[Finding]) -> int:
    return 2 if any(finding.is_down for finding in findings) else 1 if findings else 0


def build_report(survey: Survey) -> dict[str, object]:
    """Return the verdict and all findings and notes as a dict for JSON output."""
    findings = diagnose(survey)
    info = survey.best_view() if survey.views else None
    return {
        "verdict": VERDICTS[_exit_code(findings)],
        "leader": info.leader if info is not None else None,
        "may_fail": max(0, tolerable_failures(info)) if info is not None else 0,
        "findings": [asdict(finding) for finding in findings],
        "notes": [asdict(note) for note in notes(survey)],
    }


def _summary(info: ClusterInfo | None, findings: list[Finding]) -> str:
    if info is None or info.leader is None:
        return "nothing can be appended"
    there = sum(node.connected for node in voters_of(info))
    spare = max(0, tolerable_failures(info))
    return (
        f"{info.leader} leads, {there} of {len(voters_of(info))} voters are there, {spare} may fail"
    )


async def query_nodes(urls: list[str]) -> Survey:
    """Query the given nodes and those they advertise; only over TLS if all given URLs use it."""
    scheme = "https:" if all(url.startswith("https:") for url in urls) else "http"
    views: dict[str, ClusterInfo] = {}
    failures: dict[str, str] = {}
    waiting = set(urls)
    while waiting:
        asked = sorted(waiting)
        for url, answer in zip(asked, await asyncio.gather(*map(_query_node, asked)), strict=True):
            if isinstance(answer, ClusterInfo):
                views[url] = answer
            else:
                failures[url] = answer
        told = {node.http for view in views.values() for node in view.nodes if node.http}
        named = {url for url in told if url.startswith(scheme)}
        waiting = named - views.keys() - failures.keys()
    ends = await asyncio.gather(*(asyncio.to_thread(_certificate_expiry, url) for url in views))
    known = {url: end for url, end in zip(views, ends, strict=True) if end is not None}
    return Survey(_with_masked_urls(views), _with_masked_urls(failures), _with_masked_urls(known))


def _with_masked_urls(by_url: dict[str, T]) -> dict[str, T]:
    return {without_password(url): each for url, each in by_url.items()}


async def _query_node(url: str) -> ClusterInfo | str:
    try:
        async with create_client(ClusterCalls, url) as client:
            return await client.cluster(timeout=RESPONSE_S)
    except CuteError as error:
        return str(error)


async def survey_cluster(urls: list[str]) -> Survey:
    """Query all nodes, and add the groups that the token may read if they are listed in time."""
    survey = await query_nodes(urls)
    given = {without_password(url): url for url in urls}
    for url, view in survey.views.items():
        if view.leader == view.node:
            with suppress(CuteError):
                async with create_client(GroupCalls, given.get(url, url)) as client:
                    return replace(survey, groups=await client.groups(timeout=RESPONSE_S))
    return survey


def tls_context() -> ssl.SSLContext:
    """Return a TLS context with the CA that the client uses."""
    ca = os.environ.get("CUTE_CA")
    return load_ca_context(ca) if ca else system_tls_context()


def _certificate_expiry(url: str) -> float | None:
    """Return the expiry of a node's certificate, seconds since the epoch; None without one."""
    parts = urlsplit(url)
    if parts.scheme != "https" or parts.hostname is None:
        return None
    try:
        with (
            socket.create_connection((parts.hostname, parts.port or 443), RESPONSE_S) as plain,
            tls_context().wrap_socket(plain, server_hostname=parts.hostname) as secured,
        ):
            shown = secured.getpeercert() or {}
    except OSError:
        return None
    return ssl.cert_time_to_seconds(str(shown["notAfter"]))
