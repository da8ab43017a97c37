"""Commit marks: they are true for good, so they reveal a rollback and accuse no sound disk."""

from __future__ import annotations

from cute_logger.replication.raft.messages import Hello

from .part import Checks
from .records import Packet


class MarkChecks(Checks):
    def on_report_sent(self, peer: str, packet: Packet) -> None:
        mark = packet.message.commit_mark
        index, history = mark.raft_index, self.history
        if index <= self.disk.checkpoint_index:
            return
        if index > len(history.committed) or history.committed[index - 1].term != mark.term:
            self.fail("mark is not committed", f"states {mark}")
        if not self.disk.shares(history.committed, index):
            self.fail("mark is not durable", f"states {mark}")
        if self.disk.term < history.commit_terms[index - 1]:
            self.fail("mark of a term that is not durable", f"states {mark}")

    def on_introduced(self, hello: Hello) -> None:
        if hello.opening.run_id in self.observer.cluster.rolled_back_runs:
            self.fail("rolled-back disk is admitted", f"admits {hello}")

    def on_accused(self, reason: str) -> None:
        if not self.disk.is_rolled_back:
            self.fail("sound disk is accused", f"accepts this: {reason}")
