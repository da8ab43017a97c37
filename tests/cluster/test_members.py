"""A machine is lost permanently and replaced by another, following the runbooks."""

from __future__ import annotations

import shutil
from pathlib import Path

from cute_logger.testing.cluster import ProcessCluster
from support.ports import free_ports
from support.processes import http
from support.runbooks import Runbook


async def test_a_lost_machine_is_replaced_and_an_empty_one_comes_back(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, 4)
    cluster.initial_members = ["n1", "n2", "n3"]
    try:
        cluster.start(*cluster.initial_members)
        leader = await cluster.leader()
        lost, other = (name for name in cluster.initial_members if name != leader)
        await http("PUT", f"{cluster.url(leader)}/v1/streams/s", json={})
        records = f"{cluster.url(leader)}/v1/streams/s/records"
        assert (await http("POST", records, json={"records": [{"value": "a"}]}))[0] == 200

        book = Runbook("peer-down", cluster, {"n1": other, "n3": lost})
        cluster.kill(lost)
        cluster.start(lost)
        await book.do()
        cluster.kill(lost)
        cluster.start("n4")
        assert await book.do() == f"n4 is a voter\n{lost} is removed\n"

        cluster.kill("n4")
        (cluster.raft["n4"],) = free_ports(1)
        cluster.start("n4")
        address = f"127.0.0.1:{cluster.raft['n4']}"
        moved = Runbook("moved-address", cluster, {"n2": "n4", "10.0.0.22:9101": address})
        assert await moved.do() == "n4 is a voter\n"
        _, status, _ = await http("GET", f"{cluster.url(other)}/v1/cluster")
        voters = {node["id"]: node["raft"] for node in status["nodes"] if node["role"] == "voter"}
        assert voters.keys() == {leader, other, "n4"}
        assert voters["n4"] == address

        cluster.kill("n4")
        shutil.rmtree(cluster.data_of("n4"))
        cluster.start("n4")
        await cluster.leader()
        cluster.kill(other)
        assert (await http("POST", records, json={"records": [{"value": "b"}]}))[0] == 200
        read = f"{cluster.url('n4')}/v1/streams/s/records?consistency=linearizable"
        _, page, _ = await http("GET", read)
        assert [record["value"] for record in page["records"]] == ["a", "b"]
    finally:
        cluster.stop()
