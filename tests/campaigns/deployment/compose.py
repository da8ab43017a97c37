"""The steps that are particular to Docker Compose."""

from __future__ import annotations

from pathlib import Path

from support.machines import ROOT

from .containers import Container, scratch
from .engine import Engine
from .life import Deployment, shorten_certificates
from .terminal import blocks_of


class Compose(Deployment):
    page = "compose.md"
    cute = cute_with_backups = "docker compose run --rm cute"
    start_again = "docker compose up --detach"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._engine = Engine(self.network, folder, ROOT)
        self._secrets = self._engine.volumes / "cute_secrets"
        self.terminal.add_program("docker", self._engine.docker)

    def nodes(self) -> list[Container]:
        return [self._engine.containers[name] for name in ("n1", "n2", "n3")]

    def application(self, token: str) -> Container:
        etc = scratch(self.folder, "application")
        (etc / "hosts").write_text("127.0.0.1 localhost\n")
        (etc / "ca.pem").write_bytes((self._secrets / "ca.pem").read_bytes())
        servers = "https://localhost:8101,https://localhost:8102,https://localhost:8103"
        environment = {"CUTE_SERVER": servers, "CUTE_CA": "/etc/ca.pem", "CUTE_TOKEN": token}
        return Container(ROOT, None, etc / "log", environment, [(etc, "/etc", True)])

    def backups(self) -> Path:
        return self._engine.volumes / "cute_backups"

    def install_short_certificates(self) -> None:
        ca_key = self._engine.volumes / "cute_ca/ca-key.pem"
        shorten_certificates([*self._secrets.glob("n?.pem")], ca_key)

    def start_archiver(self) -> None:
        self.terminal.run("echo COMPOSE_PROFILES=archive >> .env; docker compose up --detach")

    def install_release(self, checkout: Path) -> None:
        self._engine.source = checkout
        self.terminal.check_out(checkout)
        for script in blocks_of(checkout / "deploy/compose.md", "Install"):
            self.terminal.run(script)

    def upgrade(self) -> None:
        before = self._read_secrets()
        self._engine.source = ROOT
        self.terminal.check_out(ROOT)
        self.terminal.follow("Update")
        self.wait_for_voters(3)
        assert all(container.image == ROOT for container in self._engine.containers.values())
        assert self._read_secrets() == before

    def grow(self) -> None:
        """Grow, and then update and renew without `.env`, as in a new clone."""
        super().grow()
        nodes = self.nodes()
        before = self._read_secrets()
        self.terminal.run("mv .env ~/options")
        assert "no service: n4 n5" in self._refusal("./manage.sh update")
        assert all(node.is_running for node in nodes)
        self.terminal.follow("Renew certificates")
        after = self._read_secrets()
        assert {name for name in before if before[name] == after[name]} == {"ca.pem", "root-token"}
        self.terminal.run("mv ~/options .env")

    def _read_secrets(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self._secrets.iterdir()}

    def reboot(self) -> None:
        names = set(self._engine.containers)
        self._engine.reboot()
        assert set(self._engine.containers) == names
        self.wait_for_voters(3)

    def update(self) -> None:
        before = self.nodes()
        self._change_setting("FIRST")
        self.terminal.follow("Update")
        assert not any(node.is_running for node in before)

    def update_while_down(self) -> None:
        *others, last = self.nodes()
        last.kill()
        self._change_setting("SECOND")
        assert "cannot be stopped" in self.terminal.attempt("WAIT_S=5 ./manage.sh update").stderr
        assert all(node.is_running for node in others)
        self.terminal.run("docker compose up --detach n3; ./manage.sh update")

    def _change_setting(self, name: str) -> None:
        self.terminal.run(rf"sed -i '/^x-settings/a\  {name}: changed' compose.yaml")
