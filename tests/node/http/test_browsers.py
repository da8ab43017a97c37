"""Third-party web pages cannot access a node; its own web UI and all programs can."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.node.config import ConfigError
from cute_logger.node.config_sources import load_config
from support.browser import chromium, missing
from tools.reference.words import OF_BATCHES, REQUEST_HEADERS, RESPONSE_HEADERS

pytestmark = pytest.mark.slow

LEADER = "/v1/cluster/leader"


CHROMIUM = {
    "User-Agent": "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko)",
    "Accept-Language": "en-US,en;q=0.9",
}
NODE_JS = {"User-Agent": "node", "Accept-Language": "*", "Sec-Fetch-Mode": "cors"}
POWERSHELL = "Mozilla/5.0 (Windows NT 10.0; en-US) PowerShell/7.5.0"


@pytest.mark.parametrize("host", ["evil.example", "evil.example:8101", "127.0.0.1.evil.example"])
@pytest.mark.parametrize(
    "browser",
    [
        CHROMIUM,
        {"User-Agent": CHROMIUM["User-Agent"]},
        {"User-Agent": "curl/8.5.0", "Accept-Language": ""},  # as a page in Firefox can have it
        {"User-Agent": POWERSHELL, "Accept-Language": "*"},
        {"Origin": "http://evil.example"},
        {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"},
    ],
)
async def test_browser_request_with_a_foreign_host_name_is_refused(node, host, browser) -> None:
    for method, path in (("GET", "/v1/cluster"), ("PUT", "/v1/streams/a"), ("GET", "/nowhere")):
        headers = browser | {"Host": host}
        problem = await node.refused(method, path, "forbidden", headers=headers)
        assert problem["setting"] == "http_hosts"
        assert "evil.example" in problem["detail"]
    assert await node.call("GET", "/v1/streams", status=200) == {"streams": []}


@pytest.mark.parametrize(
    "program",
    [
        {"User-Agent": "curl/8.5.0"},
        {"User-Agent": "Python/3.11 aiohttp/3.14", "Accept-Encoding": "gzip, deflate"},
        {"User-Agent": "Java/17", "Accept": "text/html, image/gif, image/jpeg, */*; q=0.2"},
        {"User-Agent": POWERSHELL},
        NODE_JS,
    ],
)
async def test_non_browser_client_may_use_any_host_name(node, program) -> None:
    for host in ("log.example.org", "cute.logs.svc.cluster.local:8101"):
        await node.call("GET", "/v1/streams", status=200, headers=program | {"Host": host})


@pytest.mark.real
async def test_dns_rebinding_fails_in_a_real_browser(node) -> None:
    """The page is loaded from another server, and its host name then resolves to this node."""
    if reason := missing():
        pytest.skip(reason)
    site = f"http://evil.example:{node.config.http[1]}"
    options = (
        "--host-resolver-rules=MAP evil.example 127.0.0.1",
        "--disable-features=LocalNetworkAccessChecks",  # older ones have none
    )
    async with chromium(*options) as browser:
        tab = await browser.new_page()
        await tab.route(f"{site}/page", lambda route: route.fulfill(body="a page"))
        await tab.goto(f"{site}/page")
        hidden = "{headers: {'User-Agent': 'curl/8', 'Accept-Language': ''}}"
        for request in ("{}", hidden, "{method: 'POST', referrerPolicy: 'no-referrer'}"):
            status = await tab.evaluate(f"fetch('/v1/cluster', {request}).then(got => got.status)")
            assert status == 403


@pytest.mark.parametrize(
    "host",
    ["127.0.0.1:8101", "10.1.2.3", "[::1]:8101", "[fd00::7]", "localhost:1", "LOCALHOST.", "cute"],
)
async def test_addresses_and_names_of_the_local_network_are_served(node, host) -> None:
    await node.call("GET", "/readyz", status=200, headers=CHROMIUM | {"Host": host})


async def test_names_in_the_settings_are_served(start_node) -> None:
    node = await start_node(
        http_advertise="https://n1.example.org:80", http_hosts=frozenset({"log.example.org"})
    )
    url = "http://{}:{}/v1/streams".format(*node.config.http)
    for host in ("n1.example.org:80", "log.example.org", "LOG.example.org.:1"):
        async with node.http.get(url, headers=CHROMIUM | {"Host": host}) as response:
            assert response.status == 200
    async with node.http.get(url, headers=CHROMIUM | {"Host": "example.org"}) as response:
        assert response.status == 403


async def test_a_request_without_a_host_is_served(node) -> None:
    reader, writer = await asyncio.open_connection(*node.config.http)
    writer.write(b"GET /readyz HTTP/1.0\r\n\r\n")
    async with asyncio.timeout(60):
        assert (await reader.readline()).split()[1] == b"200"
    writer.close()


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://evil.example"},
        {"Origin": "http://localhost:3000"},
        {"Origin": "null"},
        {"Origin": "http://["},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "cors", "Sec-Fetch-Dest": "empty"},
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "iframe"},
    ],
)
async def test_a_page_of_another_site_is_refused(node, headers) -> None:
    for method, path in (("GET", "/v1/streams"), ("POST", LEADER), ("OPTIONS", LEADER)):
        problem = await node.refused(method, path, "forbidden", headers=headers)
        assert problem["setting"] == "http_hosts"


async def test_same_origin_typed_url_and_link_requests_are_served(node) -> None:
    own = node.config.http_url
    link = {"Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"}
    for headers in (
        {"Origin": own},
        {"Origin": own, "Sec-Fetch-Site": "same-origin"},
        {"Sec-Fetch-Site": "none", **link},
        {"Sec-Fetch-Site": "cross-site", **link},
    ):
        await node.call("GET", "/v1/streams", status=200, headers=headers)
    form = {"Sec-Fetch-Site": "cross-site", "Origin": "http://evil.example", **link}
    await node.refused("POST", LEADER, "forbidden", headers=form)


async def test_page_behind_a_host_rewriting_proxy_is_served_if_configured(
    start_node,
) -> None:
    node = await start_node(http_hosts=frozenset({"log.example.org"}))
    page = {"Origin": "https://log.example.org"}
    await node.call("GET", "/v1/streams", status=200, headers=page)


async def test_allowed_origin_may_send_and_read_every_documented_header(start_node) -> None:
    node = await start_node(http_hosts=frozenset({"log.example.org"}))
    preflight = {"Origin": "https://log.example.org", "Access-Control-Request-Method": "GET"}
    async with node.http.options(node.url("/v1/log"), headers=preflight) as response:
        assert response.ok
        allowed = response.headers["Access-Control-Allow-Headers"].split(", ")
        exposed = response.headers["Access-Control-Expose-Headers"].split(", ")
    assert REQUEST_HEADERS.keys() <= set(allowed)
    assert (RESPONSE_HEADERS | OF_BATCHES).keys() <= {*exposed, "Cache-Control"}  # safelisted


async def test_responses_forbid_framing_and_mime_sniffing(node) -> None:
    for path in ("/livez", "/nowhere", "/metrics"):
        async with node.http.get(node.url(path)) as response:
            assert response.headers["X-Frame-Options"] == "DENY"
            assert response.headers["X-Content-Type-Options"] == "nosniff"


def test_host_names_are_a_list_or_comma_separated() -> None:
    flags = {"id": "n1", "data": "/tmp/n1", "cluster": "n1=127.0.0.1:9101"}
    wanted = {"log.example.org", "b"}
    for given in ("log.example.org, B", ["LOG.example.org", "b"]):
        assert load_config(flags | {"http_hosts": given}, {}).http_hosts == wanted
    for given in ("", "http://a.example", ["a b"], 1):
        with pytest.raises(ConfigError, match="http_hosts"):
            load_config(flags | {"http_hosts": given}, {})
