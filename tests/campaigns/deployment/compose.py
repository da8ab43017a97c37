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
        (commands,) = blocks_of(checkout / "deploy/containers.md", "Docker Compose")
        self._released_commands = f"cd ../..\n{commands}"
        self.terminal.run(self._released_commands)

    def upgrade(self) -> None:
        """Take the new files with the commands of 0.8.0."""
        before = {path.name: path.read_bytes() for path in self._secrets.iterdir()}
        self._engine.source = ROOT
        self.terminal.check_out(ROOT)
        self.terminal.run(self._released_commands)
        self.wait_for_voters(3)
        assert (
            before.pop("ca-key.pem") == (self._engine.volumes / "cute_ca/ca-key.pem").read_bytes()
        )
        assert before == {path.name: path.read_bytes() for path in self._secrets.iterdir()}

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
