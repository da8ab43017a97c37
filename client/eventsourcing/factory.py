"""The factory that `eventsourcing` loads through PERSISTENCE_MODULE, configured by environment
variables.
"""

from __future__ import annotations

import os

from eventsourcing.dcb.persistence import DCBInfrastructureFactory
from eventsourcing.persistence import InfrastructureFactory, InfrastructureFactoryError
from eventsourcing.utils import Environment, EnvType, resolve_topic, strtobool

from ..sync_client import Client
from .aggregates import CuteAggregateRecorder
from .applications import CuteApplicationRecorder, CuteProcessRecorder
from .dcb import CuteDCBRecorder
from .provenance import Provenance
from .tracking import CuteTrackingRecorder


class Factory(
    InfrastructureFactory[CuteTrackingRecorder], DCBInfrastructureFactory[CuteTrackingRecorder]
):
    """The recorders of one application. They share a client, which `close` closes."""

    def __init__(self, env: Environment | EnvType | None) -> None:
        """Read the variables; nothing is sent yet. Raises InfrastructureFactoryError."""
        super().__init__(env)
        server = self._read_variable("CUTE_SERVER")
        if server is None:
            raise InfrastructureFactoryError(
                f"{' or '.join(self.env.create_keys('CUTE_SERVER'))} is not set: expected nodes of"
                " the cluster, as HOST:PORT[,HOST:PORT…]"
            )
        token, ca = self._read_variable("CUTE_TOKEN"), self._read_variable("CUTE_CA")
        self.client = Client(server, token=token, ca=ca)
        self._provenance = Provenance()

    def aggregate_recorder(self, purpose: str = "events") -> CuteAggregateRecorder:
        stream = self._stream_name(purpose)
        return self._with_provenance(
            CuteAggregateRecorder(self.client, stream, create=self._creates_streams)
        )

    def application_recorder(self) -> CuteApplicationRecorder:
        kind = self._recorder_class(self.APPLICATION_RECORDER_TOPIC, CuteApplicationRecorder)
        return self._with_provenance(
            kind(self.client, self._stream_name("events"), create=self._creates_streams)
        )

    def tracking_recorder(
        self, tracking_recorder_class: type[CuteTrackingRecorder] | None = None
    ) -> CuteTrackingRecorder:
        kind = self._recorder_class(
            self.TRACKING_RECORDER_TOPIC, CuteTrackingRecorder, tracking_recorder_class
        )
        return kind(self.client, self._stream_name("tracking"), create=self._creates_streams)

    def process_recorder(self) -> CuteProcessRecorder:
        kind = self._recorder_class(self.PROCESS_RECORDER_TOPIC, CuteProcessRecorder)
        streams = self._stream_name("events"), self._stream_name("tracking")
        return self._with_provenance(kind(self.client, *streams, create=self._creates_streams))

    def dcb_recorder(self) -> CuteDCBRecorder:
        return CuteDCBRecorder(self.client, self._stream_name("dcb"), create=self._creates_streams)

    def close(self) -> None:
        self.client.close()

    def _with_provenance[A: CuteAggregateRecorder](self, recorder: A) -> A:
        """Give `recorder` the factory's `Provenance`, so that the event and snapshot recorders each
        accept the versions that the other has read.
        """
        recorder._provenance = self._provenance
        return recorder

    @property
    def _creates_streams(self) -> bool:
        return strtobool(self.env.get("CREATE_TABLE") or "yes")

    def _read_variable(self, name: str) -> str | None:
        """Return a variable from the factory's `env`, or else from the process's environment."""
        return self.env.get(name) or os.environ.get(name) or None

    def _stream_name(self, purpose: str) -> str:
        prefix = self._read_variable("CUTE_STREAM_PREFIX") or ""
        return f"{prefix}{self.env.name.lower() or 'stored'}-{purpose}"

    def _recorder_class[R](
        self, variable: str, base: type[R], given: type[R] | None = None
    ) -> type[R]:
        """Return the recorder's class: `given`, else the one that `variable` names, else `base`."""
        topic = self.env.get(variable)
        kind: type[R] = given or (resolve_topic(topic) if topic else base)
        if not issubclass(kind, base):
            raise InfrastructureFactoryError(
                f"{kind.__name__} is not a {base.__name__}: if it belongs to another database, set"
                f" {self.env.create_keys(self.PERSISTENCE_MODULE)[0]} to that database's module"
            )
        return kind
