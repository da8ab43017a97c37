"""The steps of a deployment's life, as far as they are the same on all platforms."""

from __future__ import annotations

import json
import re
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from support.machines import ROOT

from .containers import Container, replace_file
from .ledger import Ledger
from .network import Network
from .terminal import Terminal, in_background, wait_for

STEPS: Final = (
    "connect",
    "reboot",
    "update",
    "update_while_down",
    "replace_token",
    "renew",
    "renew_expired",
    "lose_volume",
    "grow",
    "shrink",
    "restore_everything",
    "restore_stream",
    "inspect_files",
    "uninstall",
)
OUTAGES: Final = (
    "reboot",
    "renew_expired",
    "restore_everything",
    "restore_from_bucket",
    "inspect_files",
    "uninstall",
)
"""The steps in which a client may time out."""
SHORT_LIFE_S: Final = 40
EXPECTED_NOTES: Final = re.compile("proven|do not resolve on this machine")


class Deployment(ABC):
    page: str
    shared_page: str | None = None
    """Has the procedures that `page` lacks."""
    cute: str
    """The page's way to run `cute`."""
    cute_with_backups: str
    start_again: str
    """The command that undoes an uninstallation."""
    ledger: Ledger

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.network = Network()
        self.terminal = Terminal(folder, self.page, self.shared_page)

    @abstractmethod
    def nodes(self) -> list[Container]:
        """Return the containers of the first three nodes."""

    @abstractmethod
    def application(self, token: str) -> Container:
        """Return a container for clients."""

    @abstractmethod
    def backups(self) -> Path:
        """Return the folder of the backups' volume."""

    @abstractmethod
    def install_short_certificates(self) -> None: ...

    def install(self) -> None:
        self.terminal.check_out(ROOT)
        self.terminal.follow("Install")

    def take_step(self, name: str) -> None:
        getattr(self, name)()

    def start_writers(self) -> None:
        root = self.application(self.root_token())
        wait_for(lambda: root.run(["cute", "stream", "ls"]).returncode == 0, "a leader")
        script = "cute stream create ledger >&2 && cute token create writers --role admin"
        result = root.run(["sh", "-c", script])
        assert result.returncode == 0, result.stderr
        self.ledger = Ledger(self.application(result.stdout.strip()))

    def root_token(self) -> str:
        return self.nodes()[0].execute(["cat", "/secrets/root-token"]).stdout.strip()

    def status(self) -> Any:
        return json.loads(self.terminal.run(f"{self.cute} cluster status --json"))

    def wait_for_voters(self, count: int) -> None:
        def are_present() -> bool:
            result = self.terminal.attempt(f"{self.cute} cluster status --json")
            nodes = json.loads(result.stdout)["nodes"] if result.returncode == 0 else []
            return [(node["role"], node["connected"]) for node in nodes] == [
                ("voter", True)
            ] * count

        wait_for(are_present, f"{count} voters")

    def connect(self) -> None:
        for block in self.terminal.blocks("Connect"):
            if "doctor" not in block:
                self.terminal.run(block)
                continue
            for line in block.splitlines():
                wait_for(partial(self._finds_no_fault, line), line)
        for node in self.nodes():
            assert not any((source / "ca-key.pem").exists() for source, _, _ in node.mounts)
            assert node.execute(["mktemp"]).returncode == 0

    def _finds_no_fault(self, command: str) -> bool:
        """Doctor may report that this machine is busy, and print the expected notes."""
        result = self.terminal.attempt(command)
        findings = re.findall(r"(?m)^- (.*)\n +see .*/(.*)", result.stdout)
        faults = [
            text for text, page in findings if page != "slow.md" and not EXPECTED_NOTES.search(text)
        ]
        return result.returncode == 0 or (result.stdout.startswith("attention") and not faults)

    def replace_token(self) -> None:
        old = self.root_token()
        self.terminal.follow("Replace the root token")
        for node in self.nodes():
            for token, is_valid in ((old, False), (self.root_token(), True)):
                result = node.execute(["env", f"CUTE_TOKEN={token}", "cute", "token", "ls"])
                assert (result.returncode == 0) == is_valid, result

    def renew(self) -> None:
        processes = [node.process for node in self.nodes()]
        before = max(self._expiry_times())
        self.terminal.follow("Renew certificates")
        wait_for(lambda: min(self._expiry_times()) > before, "the new certificates")
        assert all(process.poll() is None for process in processes), "a node has restarted"

    def renew_expired(self) -> None:
        self.install_short_certificates()
        wait_for(lambda: max(self._expiry_times()) < datetime.now(UTC), "the expiry")
        self.renew()

    def lose_volume(self) -> None:
        before = self.nodes()[1]
        self.terminal.follow("Replace a lost volume")
        self.wait_for_voters(3)
        assert self.nodes()[1] is not before

    def grow(self) -> None:
        self.terminal.follow("Grow to five nodes")
        self.wait_for_voters(5)

    def shrink(self) -> None:
        self.terminal.follow("Shrink to three nodes")
        self.wait_for_voters(3)

    def restore_everything(self) -> None:
        old_id = self.status()["cluster_id"]
        backed_up_at = time.monotonic()
        self.terminal.follow("Back up")
        self._check_refused_restores()
        processes = [node.process for node in self.nodes()]
        stopped_at = []
        damage = ExitStack()

        def watch_old_nodes() -> None:
            for process in processes:
                process.wait()
            stopped_at.append(time.monotonic())
            damage.enter_context(self._damaged_backups())  # too late to affect the restore

        in_background(watch_old_nodes)
        with damage:
            self.terminal.follow("Restore everything", typed="yes\n")
        self.wait_for_voters(3)
        command = ["cute", "--token-file", "/secrets/root-token", "cluster", "status", "--json"]
        (new_id,) = {
            json.loads(node.execute(command).stdout)["cluster_id"] for node in self.nodes()
        }
        assert new_id != old_id
        self.ledger.wait_for_writes()
        self.ledger.check(may_lose=(backed_up_at, stopped_at[0]))

    def _check_refused_restores(self) -> None:
        """Neither a damaged backup nor a missing confirmation may stop a node."""
        processes = [node.process for node in self.nodes()]
        (restore,) = self.terminal.blocks("Restore everything")
        with self._damaged_backups():
            assert "is damaged" in self._refusal(restore, typed="yes\n")
        assert "nothing was changed" in self._refusal(restore)
        assert all(process.poll() is None for process in processes)

    def _refusal(self, script: str, typed: str = "") -> str:
        result = self.terminal.attempt(script, typed)
        assert result.returncode != 0, result.stdout
        return result.stdout + result.stderr

    @contextmanager
    def _damaged_backups(self) -> Iterator[None]:
        files = {path: path.read_bytes() for path in self.backups().rglob("*") if path.is_file()}
        for path, content in files.items():
            path.write_bytes(content[: len(content) // 2])
        yield
        for path, content in files.items():
            path.write_bytes(content)

    def restore_stream(self) -> None:
        """Restore from the archive, which needs a temporary folder."""
        self.terminal.run(f"{self.cute} stream create orders")
        self.start_archiver()
        listing = f"{self.cute_with_backups} backup ls /backups"
        wait_for(lambda: "archive" in self.terminal.attempt(listing).stdout, "the archive")
        self.terminal.run(f"{self.cute} produce orders 'two apples'")
        self.terminal.run(f"{self.cute} stream rm orders --yes")
        self.terminal.follow("Restore one stream")
        assert "two apples" in self.terminal.run(f"{self.cute} read orders")

    @abstractmethod
    def start_archiver(self) -> None: ...

    def inspect_files(self) -> None:
        self.terminal.follow("Work on a node's files")
        self.wait_for_voters(3)

    def uninstall(self) -> None:
        self.terminal.run(f"{self.cute_with_backups} backup create /backups")
        nodes = self.nodes()
        self.terminal.follow("Uninstall")
        wait_for(lambda: not any(node.is_running for node in nodes), "the nodes' end")
        self.terminal.run(self.start_again)
        self.wait_for_voters(3)
        self.terminal.run(f"{self.cute_with_backups} backup verify /backups")

    def _expiry_times(self) -> list[datetime]:
        """Return when the certificates that the nodes present expire."""
        pems = [ssl.get_server_certificate((str(node.address), 8101)) for node in self.nodes()]
        return [x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc for pem in pems]


def shorten_certificates(paths: list[Path], ca_key: Path, life_s: float = SHORT_LIFE_S) -> None:
    """Sign the certificates again, so that they expire in `life_s`."""
    key: Any = serialization.load_pem_private_key(ca_key.read_bytes(), None)
    for path in paths:
        old = x509.load_pem_x509_certificate(path.read_bytes())
        builder = (
            x509.CertificateBuilder()
            .issuer_name(old.issuer)
            .subject_name(old.subject)
            .public_key(old.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(old.not_valid_before_utc)
            .not_valid_after(datetime.now(UTC) + timedelta(seconds=life_s))
        )
        for extension in old.extensions:
            builder = builder.add_extension(extension.value, extension.critical)
        signed = builder.sign(key, hashes.SHA256())
        replace_file(path, signed.public_bytes(serialization.Encoding.PEM))
