"""Notifications to systemd that cannot be sent at first."""

from __future__ import annotations

import asyncio
import errno
import socket
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest

from cute_logger.node import service_manager
from cute_logger.node.service_manager import ServiceManager
from support.waiting import until

pytestmark = pytest.mark.real


class Systemd:
    def __init__(self, listener: socket.socket) -> None:
        name = f"cute-test-{uuid.uuid4()}"
        listener.bind(f"\0{name}")
        listener.setblocking(False)
        self._listener = listener
        self.manager = ServiceManager({"NOTIFY_SOCKET": f"@{name}"})

    def received(self) -> list[str]:
        """Return the messages that have arrived since the last call."""
        messages = []
        with suppress(BlockingIOError):
            while True:
                messages.append(self._listener.recv(4096).decode())
        return messages


@pytest.fixture
def systemd() -> Iterator[Systemd]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        yield Systemd(listener)


@contextmanager
def without_descriptors() -> Iterator[list[object]]:
    """Let the notifications open no socket; yield a list with an item for each attempt."""

    def refuse(*arguments: object) -> None:
        attempts.append(arguments)
        raise OSError(errno.EMFILE, "Too many open files")

    attempts = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            service_manager, "socket", SimpleNamespace(**vars(socket) | {"socket": refuse})
        )
        yield attempts


async def test_reports_outlast_a_lack_of_descriptors_and_repeat_what_was_lost(
    systemd: Systemd, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(service_manager, "REPORT_S", 0.005)
    with without_descriptors() as attempts:
        systemd.manager.notify("READY=1", "STATUS=starting")
        reports = asyncio.create_task(systemd.manager.report(lambda: "leader"))
        await until(lambda: len(attempts) >= 3)
    messages = []
    await until(lambda: messages.extend(systemd.received()) or len(messages) >= 2)
    reports.cancel()
    assert messages[:2] == ["READY=1\nSTATUS=leader\nWATCHDOG=1", "WATCHDOG=1\nSTATUS=leader"]
    assert caplog.messages == ["cannot notify systemd; retrying"]


def test_message_to_a_full_queue_is_repeated(systemd: Systemd, caplog) -> None:
    while not caplog.messages:
        systemd.manager.notify("WATCHDOG=1")
    systemd.manager.notify("READY=1")
    assert set(systemd.received()) == {"WATCHDOG=1"}
    systemd.manager.notify("WATCHDOG=1")
    assert systemd.received() == ["WATCHDOG=1\nREADY=1"]


def test_stop_replaces_a_lost_readiness(systemd: Systemd) -> None:
    with without_descriptors():
        systemd.manager.notify("READY=1")
        systemd.manager.notify("STOPPING=1")
    systemd.manager.notify("WATCHDOG=1")
    assert systemd.received() == ["STOPPING=1\nWATCHDOG=1"]


def test_status_stays_one_line_of_valid_text(systemd: Systemd) -> None:
    systemd.manager.notify("STATUS=cannot read /etc/\udcff\nSTOPPING=1")
    assert systemd.received() == ["STATUS=cannot read /etc/? STOPPING=1"]
