"""The node serves all of the web UI's files, and tells browsers to run no other code."""

from __future__ import annotations

import re
from importlib.resources import files
from urllib.parse import urljoin

import pytest

from support.runbooks import PAGES

pytestmark = pytest.mark.slow

LINKS = re.compile(r'(?:href|src)="([^"]+)"')
IMPORTS = re.compile(r'from "([^"]+)"')


async def test_every_asset_of_the_web_ui_is_served(node) -> None:
    async with node.http.get(node.url("/")) as response:
        assert response.status == 200
        assert response.content_type == "text/html"
        policy = response.headers["Content-Security-Policy"]
        text = await response.text()
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert node.config.http_url in policy.split("connect-src")[1]

    wanted, seen = {f"/{name}" for name in LINKS.findall(text)}, set[str]()
    while wanted:
        path = wanted.pop()
        seen.add(path)
        async with node.http.get(node.url(path)) as response:
            assert response.status == 200, path
            if response.content_type == "text/javascript" and "/vendor/" not in path:
                named = IMPORTS.findall(await response.text())
                wanted |= {urljoin(path, name) for name in named} - seen
    assert len(seen) > 20


async def test_runbooks_are_served_and_their_links_resolve(node) -> None:
    """Runbooks are served at the paths that `cute doctor`, alerts, logs and the web UI refer to."""
    verdict = (files("cute_logger.node") / "ui/verdict.js").read_text()
    named = re.findall('"([a-z-]+)"', "".join(re.findall("runbook: .*", verdict)))
    assert {"peer-down", "no-leader"} <= {*named}
    wanted, seen = {f"/docs/runbooks/{name}.md" for name in named}, set[str]()
    while wanted:
        path = wanted.pop()
        seen.add(path)
        async with node.http.get(node.url(path)) as response:
            assert response.status == 200, path
            if response.content_type == "text/html":
                text = await response.text()
                wanted |= {urljoin(path, link) for link in LINKS.findall(text)} - seen
    assert {f"/docs/runbooks/{page.name}" for page in PAGES.glob("*.md")} <= seen


async def test_cached_file_is_not_sent_again(node) -> None:
    address = node.url("/page/main.js")
    async with node.http.get(address) as response:
        headers = {"If-None-Match": response.headers["ETag"]}
    async with node.http.get(address, headers=headers) as response:
        assert response.status == 304
        assert not await response.read()


@pytest.mark.parametrize("name", ["nothing.js", "../config.py", "..%2Fconfig.py", "%2Fetc%2Fhosts"])
async def test_only_web_ui_files_are_served(node, name: str) -> None:
    await node.refused("GET", f"/page/{name}", "not_found")


async def test_cors_allows_the_web_ui_of_another_node(node) -> None:
    port = node.config.http[1]
    for origin in (f"http://127.0.0.1:{port}", f"http://localhost:{port}"):
        headers = {
            "Origin": origin,
            "Sec-Fetch-Site": "same-site",
            "Access-Control-Request-Method": "DELETE",
        }
        async with node.http.options(node.url("/v1/streams/a"), headers=headers) as response:
            assert response.status == 204
            assert "DELETE" in response.headers["Access-Control-Allow-Methods"]
            assert response.headers["Access-Control-Allow-Origin"] == origin
    headers["Origin"] = f"http://127.0.0.1:{port + 1}"
    async with node.http.options(node.url("/v1/streams/a"), headers=headers) as response:
        assert response.status == 403
        assert "Access-Control-Allow-Origin" not in response.headers


async def test_node_reports_its_last_half_hour(node) -> None:
    await node.create("orders")
    path = "/v1/cluster/members/n1"

    async def samples(since: int = 0) -> list[dict[str, float]]:
        view = await node.call("GET", f"{path}?since={since}", status=200)
        assert view["id"] == view["cluster"]["node"] == "n1"
        return view["samples"]

    while not any(sample["records_per_s"] for sample in await samples()):
        await node.append("orders", "a", "b")
    (first, *_) = [sample for sample in await samples() if sample["records_per_s"]]
    assert 0 < first["append_p50_ms"] <= first["append_p99_ms"]
    assert first["fsync_p99_ms"] > 0
    assert all(sample["at"] > first["at"] for sample in await samples(first["at"]))
    await node.refused("GET", "/v1/cluster/members/n9", "invalid_request")
