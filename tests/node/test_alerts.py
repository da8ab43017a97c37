"""Restarts, imports and new nodes raise no alert in a healthy cluster. Most alerts for real faults
are tested in tests/cluster/test_troubles.py."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from support.alerts import Phase, Scrape, check_history, check_raised, describe_alert, scrape_all

pytestmark = [pytest.mark.real, pytest.mark.slow]

GROWING = ("cute_group_lag_max", "cute_wal_written_bytes")
NOWHERE = "http://127.0.0.1:1"


def urls_of(nodes: list[Any], down: Any = None) -> dict[str, str]:
    return {
        node.config.id: NOWHERE if node is down else node.config.http_url
        for node in sorted(nodes, key=lambda node: node.config.id)
    }


async def test_rolling_restart_and_import_raise_no_alert(
    cluster: list[Any], tmp_path: Path
) -> None:
    """Machines take four minutes each to boot."""
    phases = []
    for node in cluster:
        others = [other for other in cluster if other is not node]
        await node.replica.stop()
        node.context.replica = None
        await node.until(lambda each=node, rest=others: not hears(rest[0], each))
        phases.append(Phase(4, await scrape_all(urls_of(cluster, down=node))))
        await node.recover()
        await node.until(lambda: all(each.replica.status.ready for each in cluster))
        phases.append(Phase(1, await scrape_all(urls_of(cluster))))
    check_history(tmp_path, set(), *phases, *await import_for_an_hour(cluster))


def hears(node: Any, other: Any) -> bool:
    return {each.id: each.connected for each in node.replica.status.cluster().nodes}[
        other.config.id
    ]


async def import_for_an_hour(cluster: list[Any]) -> list[Phase]:
    """Simulate an import at a constant rate, which leaves a consumer hours of backlog."""
    async with AsyncClient([node.config.http_url for node in cluster]) as client:
        await client.create_stream("orders")
        await client.commit_offset("billing", "orders", 0)
        before, began = await scrape_all(urls_of(cluster)), time.monotonic()
        for _ in range(10):
            await client.produce("orders", ["x" * 1000] * 1000)
        after, minutes = await scrape_all(urls_of(cluster)), (time.monotonic() - began) / 60
    growing = [name for name in after if name.startswith(GROWING)]
    slopes = {name: (after[name] - before[name]) / minutes for name in growing}
    done = {name: after[name] + 60 * slope for name, slope in slopes.items()}
    consuming = {name: -slope / 4 for name, slope in slopes.items() if "lag" in name}
    return [Phase(60, after, slopes), Phase(240, after | done, consuming)]


async def test_growing_to_five_nodes_and_back_raises_no_alert(
    cluster: list[Any], joining: Callable[..., Any], tmp_path: Path
) -> None:
    """A new node leads, whether or not Prometheus scrapes it; later both new nodes are removed."""
    names = ["n4", "n5"]
    async with AsyncExitStack() as stack, AsyncClient(cluster[0].config.http_url) as client:
        phases = [Phase(10, await scrape_all(urls_of(cluster)))]
        new = [
            await stack.enter_async_context(joining(cluster[0].config, name, tmp_path))
            for name in names
        ]
        urls = urls_of([*cluster, *new])
        for node in new:
            phases.append(Phase(15, await scrape_all(urls)))
            host, port = node.config.raft
            await client.add_member(node.config.id, f"{host}:{port}")
        await client.transfer_leadership("n5")
        await cluster[0].until(lambda: all(n.replica.status.ready for n in [*cluster, *new]))
        phases.append(Phase(60, await scrape_all(urls)))
        for name in names:
            await client.remove_member(name)
            phases.append(Phase(15, await scrape_all(urls)))
        phases.append(
            Phase(300, await scrape_all(urls_of(cluster) | dict.fromkeys(names, NOWHERE)))
        )
    check_history(tmp_path, set(), *phases)
    check_history(tmp_path, set(), *(Phase(each.minutes, known(each.figures)) for each in phases))


def known(figures: Scrape) -> Scrape:
    """Return the metrics that Prometheus sees if the new nodes are not among its targets."""
    return {
        name: value
        for name, value in figures.items()
        if 'instance="n4"' not in name and 'instance="n5"' not in name
    }


async def test_node_reachable_only_by_peers_raises_an_alert(
    cluster: list[Any], tmp_path: Path
) -> None:
    before = await scrape_all(urls_of(cluster))
    after = await scrape_all(urls_of(cluster, down=cluster[0]))
    check_raised(tmp_path, {"CuteClientsCutOff"}, before, after)


def test_disk_filling_for_hours_raises_an_alert(tmp_path: Path) -> None:
    """Real nodes need six hours to report this; see tests/replication/test_disk_growth.py."""
    well = {'cute_ready{instance="n1", job="cute"}': 1.0}
    name = 'cute_disk_full_in_seconds{instance="n1", job="cute"}'
    check_raised(tmp_path, set(), well, well | {name: 80 * 3600.0})
    check_raised(tmp_path, {"CuteDiskFullSoon"}, well, well | {name: 45 * 3600.0})


def test_few_inodes_and_an_expiring_token_raise_alerts(tmp_path: Path) -> None:
    labels = '{instance="n1", job="cute"}'
    inodes, token = f"cute_disk_free_inodes{labels}", f"cute_token_seconds_left{labels}"
    well = {f"cute_ready{labels}": 1.0, f"cute_disk_reserve_inodes{labels}": 1000.0}
    well |= {inodes: 2500.0, token: 20 * 86_400.0}
    low = well | {inodes: 1500.0, token: 3600.0}
    check_raised(tmp_path, {"CuteInodesLow", "CuteTokenExpires"}, well, low)


def test_hung_disk_raises_an_alert(tmp_path: Path) -> None:
    labels = '{instance="n1", job="cute"}'
    well = {f"cute_ready{labels}": 1.0, f"cute_disk_wait_seconds{labels}": 0.5}
    check_raised(tmp_path, {"CuteHungDisk"}, well, well | {f"cute_disk_wait_seconds{labels}": 9.0})


def test_findings_without_a_rule_of_their_own_raise_alerts(tmp_path: Path) -> None:
    def having(**severities: str) -> Scrape:
        series = 'cute_finding{{code="{}", instance="n1", job="cute", severity="{}"}}'
        return well | {series.format(*each): 1.0 for each in severities.items()}

    well = {'cute_ready{instance="n1", job="cute"}': 1.0}
    check_raised(tmp_path, set(), well, having(two_voters="note", drained="attention"))
    faulty = having(disk_short="attention", appends_stalled="down")
    check_raised(tmp_path, {"CuteNeedsAttention", "CuteDown"}, well, faulty)


@pytest.mark.parametrize(
    ("code", "resource", "alert"),
    [
        ("overload", "requests", "CuteOverload"),
        ("polls_used", "polls", "CuteClientLimitNear"),
        ("connections_used", "connections", "CuteClientLimitNear"),
        ("disk_filling", "disk", "CuteDiskFilling"),
    ],
)
def test_alerts_about_load_name_the_streams(
    code: str, resource: str, alert: str, tmp_path: Path
) -> None:
    target = 'instance="n1", job="cute"'
    figures = {
        f'cute_finding{{code="{code}", node="n1", severity="note", {target}}}': 1.0,
        f'cute_heavy_stream{{resource="{resource}", stream="chatter", {target}}}': 1.0,
        f'cute_heavy_stream{{resource="another", stream="orders", {target}}}': 1.0,
    }
    assert 'streams="chatter "' in describe_alert(tmp_path, alert, Phase(10, figures))


def test_memory_near_the_limit_raises_an_alert_that_names_the_largest_part(tmp_path: Path) -> None:
    target = 'instance="n1", job="cute"'
    used = f'cute_limit_used{{limit="memory", {target}}}'
    well = {
        f"cute_ready{{{target}}}": 1.0,
        f'cute_limit{{limit="memory", {target}}}': 1000.0,
        f'cute_state_bytes{{part="keys", {target}}}': 400.0,
        f'cute_state_bytes{{part="streams", {target}}}': 100.0,
        used: 790.0,
    }
    low = well | {used: 810.0}
    check_raised(tmp_path, {"CuteMemoryLow"}, well, low)
    assert 'largest="keys"' in describe_alert(tmp_path, "CuteMemoryLow", Phase(10, low))


def test_open_files_near_the_limit_raise_an_alert(tmp_path: Path) -> None:
    labels = '{instance="n1", job="cute"}'
    well = {f"cute_ready{labels}": 1.0, f"process_max_fds{labels}": 1024.0}
    check_raised(tmp_path, set(), well, well | {f"process_open_fds{labels}": 600.0})
    check_raised(tmp_path, {"CuteOpenFiles"}, well, well | {f"process_open_fds{labels}": 900.0})


async def test_alerts_exclude_learners_from_the_majority_and_name_a_lagging_one(
    cluster: list[Any], joining: Callable[..., Any], tmp_path: Path
) -> None:
    leader = cluster[0]
    async with joining(leader.config, "n4", tmp_path) as learner:
        await leader.replica.members.add("n4", learner.config.raft, "learner", timeout_s=60)
        await leader.create("orders")
        await leader.until(lambda: learner.replica.status.ready and hears(leader, learner))
        well = await scrape_all(urls_of([*cluster, learner]))
    await leader.append("orders", "only here")
    await leader.until(lambda: not any(hears(node, learner) for node in cluster))
    gone = await scrape_all(urls_of([*cluster, learner], down=learner))
    (behind,) = (name for name in gone if "behind" in name and 'peer="n4"' in name)
    alerts = {"CuteNodeDown", "CuteFollowerBehind"}
    check_history(tmp_path, alerts, Phase(30, well), Phase(30, gone, {behind: 60.0}))


def test_fenced_node_raises_an_alert(tmp_path: Path) -> None:
    """tests/cluster/test_second_site.py checks that real nodes report this."""
    well = {'cute_ready{instance="n4", job="cute"}': 1.0}
    for metric in ("cute_fenced", "cute_other_cluster_nodes"):
        name = f'{metric}{{instance="n1", job="cute"}}'
        check_raised(tmp_path, {"CuteTwoClusters"}, well | {name: 0.0}, well | {name: 1.0})


async def test_two_clusters_that_cannot_reach_each_other_raise_alerts(
    start_node: Callable[..., Any], tmp_path: Path
) -> None:
    nodes = [await start_node(data=str(tmp_path / name)) for name in ("old", "new")]
    for node in nodes:
        await node.create("s")
    both = await scrape_all({str(n): node.config.http_url for n, node in enumerate(nodes)})
    alerts = {"CuteFoundedAnew", "CuteTwoClusters"}
    check_history(tmp_path, alerts | {"CuteSplitBrain"}, Phase(5, both))
    leaderless = {'cute_ready{instance="0", job="cute"}': 0.0}
    check_history(tmp_path, alerts, Phase(5, both | leaderless))
