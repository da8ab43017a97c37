"""Run the persistence test suites of the library `eventsourcing` against three nodes.

`make test-all` runs them a second time, and kills the leader during each test's second write.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable, Iterator
from functools import partialmethod
from typing import Any, ClassVar
from uuid import uuid4

import pytest
from eventsourcing.dcb import tests as dcb
from eventsourcing.persistence import Tracking
from eventsourcing.projection import BaseProjectionRunner
from eventsourcing.tests import application, persistence, projection
from eventsourcing.utils import Environment, clear_topic_cache

from cute_logger import Client, Record, TxAppend
from cute_logger.client.eventsourcing import (
    CuteAggregateRecorder,
    CuteApplicationRecorder,
    CuteProcessRecorder,
    CuteTrackingRecorder,
    Factory,
)
from cute_logger.testing import CuteCluster

PATIENCE_S = 60.0


class OnCluster:
    loses_leader = False

    @pytest.fixture(autouse=True)
    def _cluster(self, cluster: CuteCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
        # The library gives a projection one second, which a busy machine or an election exceeds.
        if "raises" not in self._testMethodName:  # these expect the time to run out
            monkeypatch.setattr(BaseProjectionRunner.wait, "__defaults__", (PATIENCE_S,))
            monkeypatch.setattr(Counters, "wait", partialmethod(Counters.wait, timeout=PATIENCE_S))
        clear_topic_cache()
        self.recorders = Factory(Environment("Test"))
        killer = threading.Thread(target=cluster.kill, args=[cluster.leader])
        writes = itertools.count(1)

        def killing(write: Callable[..., Any]) -> Callable[..., Any]:
            def call(*args: Any, **options: Any) -> Any:
                if next(writes) == 2:
                    killer.start()
                return write(*args, **options)

            return call

        for name in ("produce", "transact") if self.loses_leader else ():
            monkeypatch.setattr(Client, name, killing(getattr(Client, name)))
        yield
        if killer.ident is not None:
            killer.join()


def long(test: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wrap an inherited test so that only `make test-all` runs it."""

    @pytest.mark.beyond_sample
    def run(self: Any) -> None:
        test(self)

    return run


class TestAggregates(OnCluster, persistence.AggregateRecorderTestCase):
    test_performance = long(persistence.AggregateRecorderTestCase.test_performance)

    def create_recorder(self) -> CuteAggregateRecorder:
        return self.recorders.aggregate_recorder()


class TestApplications(OnCluster, persistence.ApplicationRecorderTestCase):
    test_performance = long(persistence.ApplicationRecorderTestCase.test_performance)
    test_concurrent_no_conflicts = long(
        persistence.ApplicationRecorderTestCase.test_concurrent_no_conflicts
    )
    test_insert_subscribe = persistence.ApplicationRecorderTestCase.optional_test_insert_subscribe

    def create_recorder(self) -> CuteApplicationRecorder:
        return self.recorders.application_recorder()


@pytest.mark.beyond_sample
class TestApplicationsWithTextIds(TestApplications):
    def new_originator_id(self) -> str:
        return f"test/{uuid4()}"


class TestTracking(OnCluster, persistence.TrackingRecorderTestCase):
    def create_recorder(self) -> CuteTrackingRecorder:
        return self.recorders.tracking_recorder()


class TestProcesses(OnCluster, persistence.ProcessRecorderTestCase):
    test_performance = long(persistence.ProcessRecorderTestCase.test_performance)

    def create_recorder(self) -> CuteProcessRecorder:
        return self.recorders.process_recorder()


class TestNonInterleaving(OnCluster, persistence.NonInterleavingNotificationIDsBaseCase):
    def create_recorder(self) -> CuteApplicationRecorder:
        return self.recorders.application_recorder()


class Counters(CuteTrackingRecorder, projection.EventCountersView):
    """The view that the library's projection tests need; it counts by appending to streams."""

    def __init__(self, client: Client, tracking_stream: str, *, create: bool) -> None:
        super().__init__(client, tracking_stream, create=create)
        client.create_stream("created")
        client.create_stream("subsequent")

    def get_created_event_counter(self) -> int:
        return self.client.read_page("created", consistency="linearizable").high_watermark

    def get_subsequent_event_counter(self) -> int:
        return self.client.read_page("subsequent", consistency="linearizable").high_watermark

    def incr_created_event_counter(self, tracking: Tracking) -> None:
        self.transact(tracking, TxAppend("created", Record(b"")))

    def incr_subsequent_event_counter(self, tracking: Tracking) -> None:
        self.transact(tracking, TxAppend("subsequent", Record(b"")))


class TestFactory(OnCluster, persistence.InfrastructureFactoryTestCase[Factory]):
    def setUp(self) -> None:
        self.env = Environment("TestCase", os.environ)
        super().setUp()

    def expected_factory_class(self) -> type[Factory]:
        return Factory

    def expected_aggregate_recorder_class(self) -> type[CuteAggregateRecorder]:
        return CuteAggregateRecorder

    def expected_application_recorder_class(self) -> type[CuteApplicationRecorder]:
        return CuteApplicationRecorder

    def expected_tracking_recorder_class(self) -> type[CuteTrackingRecorder]:
        return CuteTrackingRecorder

    def tracking_recorder_subclass(self) -> type[CuteTrackingRecorder]:
        return Counters

    def expected_process_recorder_class(self) -> type[CuteProcessRecorder]:
        return CuteProcessRecorder


class TestBankAccounts(OnCluster, application.ExampleApplicationTestCase):
    expected_factory_topic = f"{Factory.__module__}:Factory"


@pytest.mark.filterwarnings("default:'log' is deprecated")  # a test expects this warning
class TestApplication(OnCluster, application.ApplicationTestCase):
    # These want 25 saves of 100 competing threads within ten seconds.
    test_check_aggregate_fastforwarding_blocking = long(
        application.ApplicationTestCase.test_check_aggregate_fastforwarding_blocking
    )
    test_check_aggregate_fastforwarding_nonblocking = long(
        application.ApplicationTestCase.test_check_aggregate_fastforwarding_nonblocking
    )


class TestView(OnCluster, projection.EventCountersViewTestCase):
    def construct_event_counters_view(self) -> CuteTrackingRecorder:
        return self.recorders.tracking_recorder(Counters)


class TestProjection(OnCluster, projection.AggregateEventCountersProjectionTestCase):
    view_class = Counters


class TestEventSourcedProjection(OnCluster, projection.EventSourcedProjectionTestCase):
    pass


class TestDCB(OnCluster, dcb.DCBRecorderTestCase):
    def test_append_read(self) -> None:
        self._test_append_read(self.recorders.dcb_recorder())

    @pytest.mark.beyond_sample  # it wants an event within a second
    def test_append_subscribe(self) -> None:
        self._test_append_subscribe(self.recorders.dcb_recorder())


class TestDCBProjection(OnCluster, projection.TaggedDecisionCountersProjectionTestCase):
    view_class = Counters
    env: ClassVar = {"MAPPER_TOPIC": "eventsourcing.dcb.msgpack:MessagePackMapper"}


for _suite in [each for name, each in globals().items() if name.startswith("Test")]:
    if _suite is not TestFactory:  # it writes nothing
        _name = f"{_suite.__name__}LosingTheLeader"
        globals()[_name] = pytest.mark.beyond_sample(type(_name, (_suite,), {"loses_leader": True}))
del _suite
