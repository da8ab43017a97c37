"""Pages that follow a stream over a connection that breaks."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest_asyncio

from support.browser import ONE_LOOP
from support.waiting import until
from tools.reference.pages import DOCS

from ..conftest import Node, leading, node_config

pytestmark = ONE_LOOP

WATCH = """urls => { window.reads = urls.map(url => {
  const read = {source: new EventSource(url), values: "", isOpen: false};
  read.source.addEventListener("heartbeat", () => read.isOpen = true);
  read.source.addEventListener("record", event => read.values += JSON.parse(event.data).value);
  return read;
}) }"""


class Link:
    """A TCP relay to a node, which can be cut."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.url = ""
        self.is_up = True
        self.traffic = bytearray()
        self._writers: list[asyncio.StreamWriter] = []

    def cut(self) -> None:
        self.is_up = False
        while self._writers:
            writer = self._writers.pop()  # it warns if it is collected before it closes
            writer.transport.abort()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_node, to_node = await asyncio.open_connection(*self.node.config.http)
        self._writers += writer, to_node
        await asyncio.gather(self._copy(reader, to_node), self._copy(from_node, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while self.is_up and (data := await reader.read(1 << 16)):
                self.traffic += data
                writer.write(data)
        writer.close()


@pytest_asyncio.fixture(loop_scope="module")
async def link(tmp_path) -> AsyncIterator[Link]:
    async with leading(node_config(tmp_path, http_hosts=frozenset({"127.0.0.1"}))) as node:
        await node.create("orders")
        link = Link(node)
        async with await asyncio.start_server(link.serve, "127.0.0.1", 0) as server:
            link.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            yield link
            link.cut()


async def test_event_source_reconnects_before_its_first_record(link, visit) -> None:
    times = ["timestamp=end", "from_time=now"]
    paths = [f"streams/orders/records?{each}" for each in ("offset=-1", *times)]
    paths += [f"log?streams=orders&{each}" for each in times]
    tab = await visit(f"{link.node.config.http_url}/livez", bypass_csp=True)
    await tab.evaluate(WATCH, [f"{link.url}/v1/{path}" for path in paths])
    await tab.wait_for_function("reads.every(read => read.isOpen)")
    link.cut()
    await tab.evaluate("reads.forEach(read => read.isOpen = false)")
    await link.node.append("orders", *"abc")
    link.is_up = True
    await tab.wait_for_function("reads.every(read => read.isOpen)")
    await link.node.append("orders", "d")
    await tab.wait_for_function("reads.every(read => read.values.endsWith('d'))")
    assert await tab.evaluate("reads.map(read => read.values)") == ["abcd"] * len(paths)


async def test_manuals_example_survives_the_503_that_ends_an_event_source(link, visit) -> None:
    (example,) = re.findall(r"```js\n(.*?)```", (DOCS / "http.md").read_text(), re.DOTALL)
    node, logged = link.node, []
    tab = await visit(f"{node.config.http_url}/livez", bypass_csp=True)
    tab.on("console", lambda message: message.type == "log" and logged.append(message.text))
    await tab.add_script_tag(content=example.replace("http://localhost:8101", link.url))
    await tab.evaluate(WATCH, [f"{link.url}/v1/streams/orders/records"])
    values = [str(number) for number in range(20)]
    await node.append("orders", values[0])
    await until(lambda: logged)
    link.cut()
    await node.append("orders", *values[1:])
    await node.replica.stop()
    node.context.replica, link.is_up = None, True
    await tab.wait_for_function("reads[0].source.readyState === EventSource.CLOSED")
    await until(lambda: link.traffic.count(b"HTTP/1.1 503") > 1)
    await node.recover()
    await until(lambda: values[-1] in logged)
    assert logged == values


async def test_manuals_example_reports_a_trim_and_a_recreation(link, visit) -> None:
    (example,) = re.findall(r"```js\n(.*?\n}\n)", (DOCS / "http.md").read_text(), re.DOTALL)
    node, stream = link.node, "/v1/streams/orders"
    await node.append("orders", *"abc")
    await node.call("POST", f"{stream}/trim", status=200, json={"before": 2})
    tab = await visit(f"{node.config.http_url}/livez", bypass_csp=True)
    call = f"""var seen = [], path = "{link.url}{stream}/records";
        subscribe(path, 0, r => seen.push(r.value), gap => seen.push(gap.to))
          .catch(() => seen.push("failed"));"""
    await tab.add_script_tag(content=example + call)
    await tab.wait_for_function("seen.includes('c')")
    link.cut()
    await node.call("DELETE", stream, status=204)
    await node.create("orders")
    await node.append("orders", *"wxyz")
    link.is_up = True
    await tab.wait_for_function("seen.length > 2")
    assert await tab.evaluate("seen") == [2, "c", "failed"]


async def test_web_ui_shows_each_record_once_after_a_reconnect(link, visit) -> None:
    tab = await visit(f"{link.url}/#/streams/orders")
    await link.node.append("orders", "early")
    await tab.get_by_role("button", name="Follow live").click()
    await until(lambda: b'"event":"heartbeat"' in link.traffic)
    await link.node.append("orders", "before")
    await tab.locator("summary", has_text="before").wait_for()
    link.cut()
    await link.node.append("orders", "missed")
    link.is_up = True
    await tab.locator("summary", has_text="missed").wait_for()
    assert await tab.locator(".offset").all_inner_texts() == ["2", "1", "0"]
