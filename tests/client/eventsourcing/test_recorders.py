"""Cases that the library's tests leave out: long aggregates, odd ids, large saves, failures."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from eventsourcing.application import Application, ProcessingEvent
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import (
    DataError,
    InfrastructureFactoryError,
    IntegrityError,
    OperationalError,
    ProgrammingError,
    StoredEvent,
    Tracking,
)
from eventsourcing.sqlite import SQLiteTrackingRecorder
from eventsourcing.system import ProcessApplication, SingleThreadedRunner, System
from eventsourcing.utils import Environment

from cute_logger import Client, ClusterUnreachable
from cute_logger.client.eventsourcing import CuteApplicationRecorder, Factory
from cute_logger.testing import CuteCluster
from cute_logger.testing.cluster import ProcessCluster
from support.extent import extent
from support.ports import free_ports


@pytest.fixture
def factory(cluster: CuteCluster) -> Factory:
    return Factory(Environment("Bank"))


@pytest.fixture
def recorder(factory: Factory) -> CuteApplicationRecorder:
    return factory.application_recorder()


def events(aggregate: UUID | str, versions: Iterable[int], topic: str = "t") -> list[StoredEvent]:
    return [StoredEvent(aggregate, each, topic, b"%d" % each) for each in versions]


def versions(found: Iterable[StoredEvent]) -> list[int]:
    return [each.originator_version for each in found]


def test_long_aggregate_is_read_in_full_or_by_range(recorder: CuteApplicationRecorder) -> None:
    count, account = extent(12_000, 100_000), uuid4()
    for start in range(0, count, 4000):
        recorder.insert_events(events(account, range(start, start + 4000)))
        recorder.insert_events(events(uuid4(), [1], "rare"))
    assert recorder.select_events(account) == events(account, range(count))
    assert versions(recorder.select_events(account, desc=True, limit=5001)) == [
        *range(count - 1, count - 5002, -1)
    ]
    assert versions(recorder.select_events(account, gt=9998, limit=3)) == [9999, 10_000, 10_001]
    assert versions(recorder.select_events(account, gt=7, lte=9, desc=True)) == [9, 8]
    assert recorder.select_events(account, gt=9, lte=9) == []
    assert recorder.select_events(account, limit=0) == []

    last = count + count // 4000
    assert [each.id for each in recorder.select_notifications(None, 10**9)] == [*range(1, last + 1)]
    rare = recorder.select_notifications(2, 1000, topics=["rare"])
    assert [each.id for each in rare] == [*range(4001, last + 1, 4001)]
    assert [each.id for each in recorder.select_notifications(last, 5, stop=last + 9)] == [last]
    assert recorder.select_notifications(last + 100, 5) == []


def test_aggregate_ids_round_trip_and_do_not_collide(recorder: CuteApplicationRecorder) -> None:
    ids = [uuid4(), str(uuid4()), "a", "a/", "a/0000000000000000001", "a%2F", "4711", '"a"', ""]
    ids += ["ü😀", "\0", "x" * 400, "x" * 600, "x" * 601]
    for each in ids:
        recorder.insert_events(events(each, [2**63 - 1, 0, 10, 9]))
    for each in ids:
        assert recorder.select_events(each) == events(each, [0, 9, 10, 2**63 - 1])
        with pytest.raises(IntegrityError):
            recorder.insert_events(events(each, [9]))
    assert [each.originator_id for each in recorder.select_notifications(1, 100)[::4]] == ids


@pytest.mark.parametrize("saved", [range(4, 7), range(1, 50), range(5, 50)])
def test_version_conflict_at_any_position_refuses_the_whole_save(
    recorder: CuteApplicationRecorder, saved: range
) -> None:
    recorder.insert_events(events("ann", [5]))
    with pytest.raises(IntegrityError):
        recorder.insert_events(events("bob", [1]) + events("ann", saved))
    assert recorder.max_notification_id() == 1


def test_existing_version_between_saved_versions_is_not_a_conflict(
    recorder: CuteApplicationRecorder,
) -> None:
    recorder.insert_events(events("a", [10]))
    recorder.insert_events(events("a", range(1, 30, 2)))
    with pytest.raises(IntegrityError):
        recorder.insert_events(events("a", range(0, 30, 2)))
    assert versions(recorder.select_events("a", gt=8, lte=12)) == [9, 10, 11]


def test_save_may_span_more_aggregates_than_the_append_condition_limit(factory: Factory) -> None:
    recorder = factory.process_recorder()
    many = [event for number in range(150) for event in events(f"a{number}", [1, 2])]
    many += events("long", range(20))
    recorder.insert_events(events("taken", [1]))
    with pytest.raises(IntegrityError):
        recorder.insert_events(many + events("taken", [1]), tracking=Tracking("Shop", 1))
    assert recorder.max_tracking_id("Shop") is None
    assert recorder.insert_events(many, tracking=Tracking("Shop", 1)) == [*range(2, 322)]
    assert versions(recorder.select_notifications(2, 1000)) == versions(many)


def test_recorder_errors_name_the_invalid_event(recorder: CuteApplicationRecorder) -> None:
    with pytest.raises(DataError, match="version -1"):
        recorder.insert_events(events("ann", [-1]))
    with pytest.raises(DataError, match=r"max\.message\.bytes"):
        recorder.insert_events([StoredEvent("ann", 1, "t", bytes(2 << 20))])
    with pytest.raises(ProgrammingError, match="10000 records"):
        recorder.insert_events(events("ann", range(10_001)))
    recorder.client.produce("bank-events", "typed by hand")
    with pytest.raises(DataError, match="offset 0 is not an event"):
        recorder.select_notifications(1, 1)


def test_an_older_snapshot_may_be_taken_after_a_newer_one(cluster: CuteCluster) -> None:
    app = Application[UUID]({"IS_SNAPSHOTTING_ENABLED": "y"})
    aggregate = Aggregate()
    for _ in range(4):
        aggregate.trigger_event(Aggregate.Event)
    app.save(aggregate)
    app.take_snapshot(aggregate.id, 4)
    app.take_snapshot(aggregate.id, 2)
    assert versions(app.snapshots.get(aggregate.id, desc=True)) == [4, 2]
    assert app.repository.get(aggregate.id) == aggregate
    assert app.repository.get(aggregate.id, version=3).version == 3


def test_followers_share_a_position_which_a_tombstone_resets(factory: Factory) -> None:
    one, other = factory.tracking_recorder(), factory.tracking_recorder()
    one.insert_tracking(Tracking("Shop", 1))
    other.insert_tracking(Tracking("Shop", 2))
    with pytest.raises(IntegrityError):
        one.insert_tracking(Tracking("Shop", 2))
    one.insert_tracking(Tracking("Shop", 3))
    factory.client.produce("bank-tracking", None, key="Shop")
    assert other.max_tracking_id("Shop") is None
    one.insert_tracking(Tracking("Shop", 1))
    assert other.max_tracking_id("Shop") == 1


class Copier(ProcessApplication[UUID]):
    def policy(self, domain_event: object, processing_event: ProcessingEvent[UUID]) -> None:
        processing_event.collect_events(Aggregate())


def test_system_resumes_where_it_stopped(cluster: CuteCluster) -> None:
    for count in (1, 2):
        runner = SingleThreadedRunner(System([[Application, Copier]]))
        runner.start()
        runner.get(Application).save(Aggregate())
        assert runner.get(Copier).recorder.max_notification_id() == count
        assert runner.get(Copier).recorder.max_tracking_id("Application") == count
        runner.stop()


def test_a_waiting_subscription_ends_with_its_application(factory: Factory) -> None:
    recorder = factory.application_recorder()
    recorder.insert_events(events("ann", [1]))
    subscription = recorder.subscribe()
    assert next(subscription).id == 1
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(list, subscription)
        factory.close()
        assert rest.result() == []


def test_a_script_ends_although_its_application_is_open(cluster: CuteCluster) -> None:
    """The library closes an application when it is garbage collected,
    here during Python's shutdown."""
    script = (
        "from eventsourcing.application import Application\n"
        "from eventsourcing.domain import Aggregate\n"
        "from eventsourcing.projection import ApplicationSubscription\n"
        "app = Application(); app.save(Aggregate())\n"
        "subscription = ApplicationSubscription(app); next(subscription)"
    )
    ended = subprocess.run([sys.executable, "-P", "-c", script], capture_output=True, timeout=120)
    assert (ended.returncode, ended.stderr) == (0, b"")


def test_a_stream_that_loses_events_is_refused(factory: Factory) -> None:
    factory.application_recorder().insert_events(events("ann", [1, 2]))
    factory.client.alter_stream("bank-events", {"retention.ms": "7d"})
    factory.client.trim("bank-events", 1)
    with pytest.raises(ProgrammingError, match=r"retention\.ms is set, it is trimmed to offset 1"):
        factory.application_recorder()


@pytest.mark.beyond_sample  # the next test needs a new cluster
def test_an_immutable_stream_that_was_created_first_is_used(factory: Factory) -> None:
    factory.client.create_stream("bank-events", {"immutable": True})
    assert factory.application_recorder().insert_events(events("ann", [1])) == [1]


def test_variables_choose_the_streams_and_whether_they_are_created(cluster: CuteCluster) -> None:
    staging = Application({"APPLICATION_CUTE_STREAM_PREFIX": "staging."})
    app = Application[UUID]({"CREATE_TABLE": "no"})
    with pytest.raises(ProgrammingError, match="unknown_stream"):
        app.save(Aggregate())
    names = [each.name for each in staging.factory.client.streams() if each.name[0] != "_"]
    assert names == ["staging.application-events"]


def test_configuration_error_names_the_setting_to_fix(
    factory: Factory, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(InfrastructureFactoryError, match="BANK_PERSISTENCE_MODULE"):
        factory.tracking_recorder(SQLiteTrackingRecorder)
    monkeypatch.delenv("CUTE_SERVER")
    with pytest.raises(InfrastructureFactoryError, match="CUTE_SERVER is not set"):
        Application()


def test_library_error_has_the_client_error_as_its_cause() -> None:
    with Client(f"127.0.0.1:{free_ports(1)[0]}", timeout=0.1) as client:
        with pytest.raises(OperationalError) as raised:
            CuteApplicationRecorder(client, "bank-events")
        assert isinstance(raised.value.__cause__, ClusterUnreachable)


async def test_token_permissions_apply_over_tls(tmp_path: Path) -> None:
    root = "a-root-token-for-this-test-only-0123456789"
    async with ProcessCluster.running(tmp_path, tls=True, root_token=root) as nodes:
        variables = nodes.variables | {
            "PERSISTENCE_MODULE": "cute_logger.client.eventsourcing",
            "CUTE_SERVER": ",".join(url.removeprefix("https://") for url in nodes.urls),
        }
        with Client(nodes.urls, token=root, ca=variables["CUTE_CA"]) as admin:
            writer, reader = (
                variables
                | {
                    "CUTE_TOKEN": admin.create_token(
                        role, role, streams=["application-*"], groups=["*"]
                    )
                }
                for role in ("write", "read")
            )
        with pytest.raises(ProgrammingError, match="cute index create application-events by-event"):
            Application(writer)
        Application(variables).close()
        with Application[UUID](writer) as writing, Application[UUID](reader) as reading:
            writing.save(aggregate := Aggregate())
            assert reading.repository.get(aggregate.id) == aggregate
            with pytest.raises(ProgrammingError, match="forbidden"):
                reading.save(Aggregate())


@pytest.mark.beyond_sample  # the guide's test kills a leader in every run
def test_competing_writers_lose_and_duplicate_nothing_on_leader_failure(
    cluster: CuteCluster,
) -> None:
    last = extent(120, 1200)
    has_begun = threading.Event()

    def write(name: str, count: int) -> list[tuple[int, str]]:
        recorder, saved = Factory(Environment("Bank")).application_recorder(), []
        while (start := len(recorder.select_events("shared"))) < last:
            with suppress(IntegrityError):
                ids = recorder.insert_events(events("shared", range(start, start + count), name))
                saved += [(each, name) for each in ids]
                has_begun.set()
        return saved

    recorder = Factory(Environment("Bank")).application_recorder()
    with recorder.subscribe() as subscription, ThreadPoolExecutor() as pool:
        followed = pool.submit(lambda: [*islice(subscription, last)])
        writers = [pool.submit(write, f"writer {count}", count) for count in (1, 2, 9)]
        assert has_begun.wait(60)
        cluster.kill_leader()
        saved = sorted(each for writer in writers for each in writer.result())
        stored = recorder.select_notifications(1, 2 * last)
        assert followed.result() == stored[:last]
    assert [(each.id, each.topic) for each in stored] == saved
    assert versions(stored) == [*range(len(stored))]
