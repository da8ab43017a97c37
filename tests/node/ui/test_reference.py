"""The HTTP API reference in the web UI can be read and tried with the keyboard alone."""

from __future__ import annotations

from support.browser import ONE_LOOP

pytestmark = ONE_LOOP


async def test_a_request_is_found_read_and_sent(cluster, visit) -> None:
    url = cluster.url(await cluster.leader())
    tab = await visit(f"{url}/docs", color_scheme="dark", viewport={"width": 390, "height": 844})
    await tab.get_by_role("searchbox").fill("create a stream")
    await tab.locator("#put_stream > summary").press("Enter")
    await tab.locator("#put_stream input").first.fill("orders")
    await tab.get_by_role("button", name="Send").press("Enter")
    await tab.get_by_text("201 Created").wait_for()
    width = await tab.evaluate("document.documentElement.scrollWidth")
    assert width <= 390, "it has to be scrolled sideways"
