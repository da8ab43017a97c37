"""`NAME@0` over HTTP beside a leader of the previous release, and after that node's upgrade."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from cute_logger.common.partitioners import partition_of
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.processes import PATIENT, http
from support.releases import BY_VERSION, NEWEST
from support.waiting import until

STREAM = "/v1/streams/orders"
KEY = next(key for key in "abcdefgh" if partition_of(key.encode(), 3) == 2)
RECORDS = {"records": [{"key": KEY, "value": "v"}]}
FIRST = {"Cute-First-Partition": "orders"}


async def call(url: str, method: str, path: str, status: int = 200, **options: Any) -> Any:
    got, body, _ = await http(method, url + path, **options)
    assert got == status, body
    return body


async def write_first_partition(url: str, group: str) -> set[str]:
    """Append five records to the first partition and finish a job; return the responses' names."""
    position = f"/v1/groups/{group}/streams/orders@0"
    commit = {"group": group, "stream": "orders@0", "offset": 0}
    tx = {"appends": [{"stream": "orders@0", **RECORDS}], "commits": [commit]}
    done = await call(url, "POST", "/v1/tx", json=tx)
    packed = {
        "data": msgspec.msgpack.encode(tx),
        "headers": {"Content-Type": "application/msgpack"},
    }
    await call(url, "POST", "/v1/tx", **packed)
    named = [
        *done["appends"],
        *done["commits"],
        await call(url, "POST", f"{STREAM}@0/records", json=RECORDS),
        await call(url, "POST", f"{STREAM}/records", json=RECORDS, headers=FIRST),
        await call(url, "PUT", f"{position}/offset", json={"offset": 0}),
    ]
    await call(url, "POST", "/v1/logs/lines?stream=orders@0", data="a line")
    work = {"take": 1, "attempts": 1, "dead_letters": "dead@0"}
    lease = (await call(url, "POST", f"{position}/jobs", json=work))["lease"]
    finished = {"group": group, "stream": "orders@0", "lease": lease, "offsets": [0]}
    await call(url, "POST", "/v1/tx", json={"jobs": [finished]})
    return {each["stream"] for each in named}


async def ends(url: str) -> list[int]:
    listing = await call(url, "GET", "/v1/streams?streams=orders&consistency=linearizable")
    return [stream["high_watermark"] for stream in listing["streams"]]


async def test_first_partition_keeps_its_meaning_through_the_upgrade(tmp_path: Path) -> None:
    sites = {"n3": Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))}
    cluster = ProcessCluster(tmp_path, 3, PATIENT, sites)
    cluster.start()
    try:
        url = cluster.url("n1")

        async def is_led_by_release() -> bool:
            await http("POST", f"{url}/v1/cluster/leader", json={"node": "n3"})
            return await cluster.leader() == "n3"

        await cluster.leader()
        await until(is_led_by_release)
        await call(url, "PUT", STREAM, 201, json={"partitions": 3})
        await call(url, "PUT", "/v1/streams/dead@0", 201, json={})
        assert await write_first_partition(url, "before") == {"orders"}
        await call(url, "POST", f"{STREAM}/records", json=RECORDS)
        await call(url, "DELETE", f"{STREAM}@0", 400)
        for method in "GET", "POST":
            assert (await call(url, method, f"{STREAM}/partitioner", 404))["code"] == "not_found"
        assert await ends(url) == [6, 0, 0]

        async def has_new_level() -> bool:
            _, _, headers = await http("GET", f"{url}{STREAM}")
            return headers.get("Cute-Feature-Level") == "10"

        assert not await has_new_level()
        cluster.kill("n3")
        cluster.sites["n3"] = Site("127.0.0.1", tmp_path, ())
        cluster.start("n3")
        await until(has_new_level)
        await cluster.leader()
        assert await write_first_partition(url, "after") == {"orders@0"}
        assert (await call(url, "POST", f"{STREAM}/records", json=RECORDS))["stream"] == "orders@2"
        assert await ends(url) == [11, 0, 1]
    finally:
        cluster.kill()
