"""The explorer's models of the log and of the links behave as the real parts do."""

from __future__ import annotations

from random import Random

import pytest

from campaigns.explorer.cluster import ALL
from campaigns.explorer.disk import Disk, MemoryWal
from campaigns.explorer.links import Links
from cute_logger.replication.raft.members import Config, Member, Members, with_succession
from cute_logger.replication.raft.messages import Vote
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.replication.transport.peers import Peers
from cute_logger.storage.folder.node_mark import Succession
from cute_logger.storage.wal.frame import frame_size
from cute_logger.storage.wal.wal import Entry, Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk
from support.ports import free_ports
from support.seeds import seeds
from support.waiting import until

pytestmark = pytest.mark.slow

# ---- the log

PAYLOAD_BYTES = 7
ENTRY_BYTES = frame_size(PAYLOAD_BYTES)
FIELDS = ("term", "vote", "last_index", "last_term", "first_index", "durable_index")


class BothLogs:
    """A real `Wal` and the model, which get the same random calls."""

    def __init__(self, rng: Random, is_cold: bool) -> None:
        self.rng = rng
        self.is_cold = is_cold
        self.files = SimDisk(rng)
        self.files.is_usable = True
        self.disk = Disk("disk")
        self.open()

    def open(self) -> None:
        after = self.disk.checkpoint_index
        self.real = Wal.open(
            "/wal",
            files=self.files,
            after=after,
            after_term=self.disk.entries[after - 1].term if after else 0,
            cache_bytes_max=0 if self.is_cold else 1 << 20,
        )
        self.real.forget_through(self.disk.first_index - 1)
        self.model = MemoryWal(self.disk, entry_bytes=ENTRY_BYTES, is_cold=self.is_cold)
        self.first_lsn = self.real.lsn
        self.flush = None

    def call(self, method: str, *arguments: object) -> None:
        getattr(self.real, method)(*arguments)
        getattr(self.model, method)(*arguments)

    def new_entry(self, index: int, term: int) -> Entry:
        return Entry(COMMAND + self.rng.randbytes(PAYLOAD_BYTES - 1), index, term)

    def append(self) -> None:
        entry = self.new_entry(
            self.model.last_index + 1, max(self.model.term, self.model.last_term)
        )
        self.call("append", entry.index, entry.term, entry.payload)

    def vote(self) -> None:
        self.call("set_hard_state", self.model.term + 1, self.rng.choice((None, "A")))

    def truncate(self) -> None:
        if self.model.last_index > self.disk.checkpoint_index:
            first = self.disk.checkpoint_index + 1
            self.call("truncate", self.rng.randint(first, self.model.last_index))

    def begin_flush(self) -> None:
        self.flush = self.real.begin_flush() or self.flush
        self.model.begin_flush()

    def write_flush(self) -> None:
        self.flush.run()
        for change in self.model.in_flight:
            self.disk.apply(change)

    def end_flush(self) -> None:
        if self.flush is not None:
            self.write_flush()
            self.real.end_flush(self.flush)
            self.model.end_flush()
            self.flush = None

    def checkpoint(self) -> None:
        if self.model.durable_index > self.disk.checkpoint_index:
            self.disk.checkpoint_index += 1
            self.call("forget_through", self.disk.checkpoint_index)
            self.disk.first_index = self.model.first_index

    def lose_power(self) -> None:
        if self.flush is not None and self.rng.random() < 0.5:
            self.write_flush()
        self.files = self.files.synced_only(without="")
        self.open()

    def install(self) -> None:
        """Recover with a snapshot that has a part of this log, and perhaps entries of its own."""
        self.end_flush()
        disk = self.disk
        snapshot = disk.entries[: self.rng.randint(disk.checkpoint_index, disk.last_index)]
        term = max(disk.term, disk.last_term) + 1
        for _ in range(self.rng.choice((0, 2))):
            snapshot.append(self.new_entry(len(snapshot) + 1, term))
        disk.install(snapshot)
        self.lose_power()

    def compare(self) -> None:
        real, model, rng = self.real, self.model, self.rng
        assert [getattr(model, name) for name in FIELDS] == [getattr(real, name) for name in FIELDS]
        assert model.lsn == real.lsn - self.first_lsn
        assert model.durable_lsn == real.durable_lsn - self.first_lsn
        assert self.disk.term == real.durable_term == model.durable_term
        indexes = range(model.first_index - 1, model.last_index + 1)
        assert list(map(model.term_at, indexes)) == list(map(real.term_at, indexes))
        for log in (real, model):
            for outside in (indexes.start - 1, indexes.stop):
                with pytest.raises(ValueError, match="outside"):
                    log.term_at(outside)

        start = rng.randint(self.disk.checkpoint_index + 1, model.last_index + 1)
        read = start, rng.choice((1, 2 * ENTRY_BYTES, 1 << 20)), rng.choice((None, start + 2))
        assert model.read(*read) == real.read(*read)
        loaded = real.load(*read)()
        assert loaded[:1] == model.read_from_disk(*read)[:1]
        assert loaded == model.entries[start - 1 : start - 1 + len(loaded)]
        if not self.is_cold:  # on the disk, the real sizes are estimates
            span = start - 1, model.last_index + 1
            assert model.bytes_between(*span) == real.bytes_between(*span)


@pytest.mark.parametrize("is_cold", [False, True], ids=["warm", "cold"])
@pytest.mark.parametrize("seed", seeds(5))
def test_log_model_agrees_with_the_real_log(seed: int, is_cold: bool) -> None:
    rng = Random(seed)
    logs = BothLogs(rng, is_cold)
    usual = [logs.append, logs.append, logs.vote, logs.begin_flush, logs.end_flush]
    rare = [logs.truncate, logs.truncate, logs.checkpoint, logs.lose_power, logs.install]
    for _ in range(400):
        rng.choice(rare if rng.random() < 0.25 else usual)()
        logs.compare()


# ---- the links


class Recorder:
    """An `Inbox` that lists its calls."""

    def __init__(self) -> None:
        self.calls = []
        self.hellos = []

    def on_introduced(self, peer, hello) -> None:
        self.calls.append(("hello", peer, hello.disk_id))
        self.hellos.append(hello)

    def receive(self, peer, message) -> None:
        self.calls.append(("message", peer, message.term))

    def on_connected(self, peer) -> None:
        self.calls.append(("connected", peer))

    def on_disconnected(self, peer) -> None:
        self.calls.append(("disconnected", peer))

    def on_still_receiving(self, peer) -> None: ...

    def arrivals(self) -> list[tuple]:
        return [call for call in self.calls if call[0] in ("hello", "message")]


class RealNetwork:
    def __init__(self) -> None:
        ports = free_ports(2)
        self.addresses = {"A": ("127.0.0.1", ports[0]), "B": ("127.0.0.1", ports[1])}
        self.nodes = {}

    def members(self, name: str, listed: str = "AB", disk_id: str = "") -> Members:
        members = Members(name, disk_id or name, Config(()))
        members.add(1, self.config(listed))
        return members

    def config(self, listed: str) -> Config:
        return Config.of(Member(name, *self.addresses[name], disk_id=name) for name in listed)

    async def start(self, members: Members) -> Recorder:
        name, inbox = members.node_id, Recorder()
        self.nodes[name] = Peers(name, self.addresses[name], self.addresses[name], None)
        self.nodes[name].set_members(members)
        await self.nodes[name].start(inbox)
        return inbox

    async def stop(self, name: str) -> None:
        await self.nodes.pop(name).close()

    async def until(self, condition) -> None:
        await until(condition, "the links reach the expected state")

    async def until_connected(self) -> None:
        await self.until(
            lambda: all(node.outbound and node.inbound for node in self.nodes.values())
        )


class ModelNetwork(RealNetwork):
    async def start(self, members: Members) -> Recorder:
        self.nodes[members.node_id] = Links(members, Recorder())
        return self.nodes[members.node_id].inbox

    async def stop(self, name: str) -> None:
        self.nodes.pop(name).close(kept=0)

    async def until(self, condition) -> None:
        for _ in range(20):
            for links in self.nodes.values():
                self._run_pending(links)
            if condition():
                return
        pytest.fail("the links do not reach the expected state")

    def _run_pending(self, links: Links) -> None:
        for peer in [peer for peer, connection in links.outbound.items() if connection.is_broken]:
            if links.outbound[peer].refusal is not None:
                links.read_refusal(peer, now=0.0)
            links.disconnect(peer, ALL)
        for peer in links.peers:
            if peer in self.nodes and peer not in links.outbound:
                links.dial(self.nodes[peer])
        for connection in links.arriving:
            while connection.queue:
                links.deliver(connection)


@pytest.fixture(params=[RealNetwork, ModelNetwork], ids=["real", "model"])
async def network(request):
    network = request.param()
    yield network
    for name in list(network.nodes):
        await network.stop(name)


async def start_both(network) -> tuple[Recorder, Recorder]:
    inboxes = await network.start(network.members("A")), await network.start(network.members("B"))
    await network.until_connected()
    return inboxes


async def test_hello_and_messages_arrive_in_order_and_only_over_a_connection(network) -> None:
    await network.start(network.members("A"))
    network.nodes["A"].emit("B", Vote(1))
    b = await network.start(network.members("B"))
    await network.until_connected()
    for term in (2, 3):
        network.nodes["A"].emit("B", Vote(term))
    await network.until(lambda: ("message", "A", 3) in b.calls)
    assert b.arrivals() == [("hello", "A", "A"), ("message", "A", 2), ("message", "A", 3)]
    (hello,) = b.hellos
    assert (hello.target, hello.members_index, hello.may_bootstrap) == ("B", 1, False)


async def test_restart_breaks_the_connection_and_announces_the_new_disk(network) -> None:
    a, _ = await start_both(network)
    a.calls.clear()  # the first connection is announced again if it precedes the peer's `Hello`
    await network.stop("B")
    await network.until(lambda: ("disconnected", "B") in a.calls)
    await network.start(network.members("B", disk_id="new"))
    await network.until(lambda: ("hello", "B", "new") in a.calls)
    await network.until_connected()
    assert a.calls.count(("connected", "B")) == a.calls.count(("disconnected", "B")) >= 1


async def test_reconnect_sends_a_new_hello(network) -> None:
    a, b = await start_both(network)
    network.nodes["A"].reconnect()
    await network.until(lambda: len(b.hellos) == 2)
    assert ("disconnected", "B") in a.calls


async def test_removed_node_is_disconnected_and_refused(network) -> None:
    a, b = await start_both(network)
    members = network.nodes["A"].members
    members.add(2, network.config("A"))
    network.nodes["A"].set_members(members)
    network.nodes["B"].emit("A", Vote(1))
    await network.until(lambda: b.calls.count(("disconnected", "A")) >= 2)
    assert a.arrivals() == [("hello", "B", "B")]
    assert a.calls[-1] == ("disconnected", "B")


async def test_admitted_node_is_dialled_although_it_is_not_listed(network) -> None:
    members = network.members("A", listed="A")
    members.record_peer_config("C", 2, ("A", "B", "C"))
    await network.start(members)
    b = await network.start(network.members("B"))
    await network.until(lambda: b.arrivals() == [("hello", "A", "A")])


async def test_new_inbox_learns_of_the_open_connections(network) -> None:
    await start_both(network)
    inbox = Recorder()
    network.nodes["A"].set_inbox(inbox)
    assert inbox.calls == [("hello", "B", "B"), ("connected", "B")]


async def test_refusal_by_the_successor_fences_a_node(network) -> None:
    succession = Succession("old", "new", "B", "B", 1, 1)
    old, new = network.members("A"), network.members("B")
    old.cluster_id, new.cluster_id = "old", "new"
    new.add(2, with_succession(network.config("AB"), succession))
    inboxes = [await network.start(old), await network.start(new)]
    await network.until(lambda: old.fenced_by == succession)
    assert [inbox.arrivals() for inbox in inboxes] == [[], []]
