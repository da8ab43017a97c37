"""The files that the design pages mention exist, and the generated reference is current."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

import pytest

from cute_logger.replication import levels
from support.machines import PACKAGES, ROOT
from tools.reference.pages import PAGES as REFERENCE

MAP = ROOT / "ARCHITECTURE.md"
PAGES = (
    MAP,
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    *(page for name in PACKAGES for page in (ROOT / name).rglob("DESIGN.md")),
)
MODULES = [module for name in PACKAGES for module in sorted((ROOT / name).rglob("*.py"))]

FILE = re.compile(r"[\w./-]+\.(?:py|js|md|toml)\b")
FOLDER = re.compile(r"(?:`|^#+ )([\w./-]+/)(?=`|$)", re.MULTILINE)


def section(title: str) -> str:
    return MAP.read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_path_on_a_page_exists(page: Path) -> None:
    """Paths are relative to the checkout's root, or to the folder of their page."""
    text = page.read_text().replace(section("The map"), "")
    named = {*FILE.findall(text), *FOLDER.findall(text)}
    known = {path for path in named if (ROOT / path).exists() or (page.parent / path).exists()}
    assert named == known


def test_architecture_map_lists_exactly_the_existing_folders() -> None:
    drawn = set()
    for part in section("The map").split("\n### ")[1:]:
        package = part.split()[0]
        first_cells = "".join(re.findall(r"^\|[^|]+", part, re.MULTILINE))
        drawn |= {package, *(package + name for name in re.findall("`(.+?)`", first_cells))}
    assert all((ROOT / path).exists() for path in drawn), drawn
    folders = {module.parent.relative_to(ROOT) for module in MODULES}
    missing = {f"{folder}/" for folder in folders if len(folder.parts) <= 2} - drawn
    assert not missing


def test_tour_names_only_what_its_files_define() -> None:
    tour = section("A tour of the core")
    files = [ROOT / path for path in re.findall(r"\]\((?!tests/)(\S+\.py)\)", tour)]
    source = "".join(file.read_text() for file in files)
    defined = set(re.findall(r"^ *(?:class|def|async def) (\w+)", source, re.MULTILINE))
    named = {name for each in re.findall(r"`([\w.]+)`", tour) for name in each.split(".")}
    assert len(files) == 16
    assert named
    assert named - defined == {"SyncObj", "_onTick"}  # these are pysyncobj's


@pytest.mark.parametrize(
    ("package", "code"),
    [
        ("replication/raft", "replication/raft"),
        (
            "client",
            "client/api client/consumer client/work client/global_order client/older_nodes"
            " client client/producer client/aio client/blocking client/host"
            " client/parameters client/values"
            " client/transport client/transport/calls client/transport/links"
            " client/transport/routing client/transport/silence",
        ),
    ],
)
def test_tables_of_rules_name_existing_code_and_tests(package: str, code: str) -> None:
    page = (ROOT / package / "DESIGN.md").read_text()
    _, *tables = page.split("| rule | code | test |\n|---|---|---|\n")
    rows = [row for table in tables for row in table.split("\n\n")[0].splitlines()]
    tests = "".join(file.read_text() for file in (ROOT / "tests" / package).rglob("*.py"))
    owners = {}
    for folder in code.split():
        for file in (ROOT / folder).glob("[a-z]*.py"):
            module = import_module(f"cute_logger.{folder.replace('/', '.')}.{file.stem}")
            owners |= vars(module) | {file.stem: module}
    assert rows
    for row in rows:
        check_rule(row, owners, tests)


def check_rule(row: str, owners: dict[str, object], tests: str) -> None:
    _, code_cell, test_cell, *_ = row.replace("`", "").strip("| ").split(" | ")
    for name in code_cell.split(", "):
        owner, attribute = name.split(".")
        assert hasattr(owners[owner], attribute), name
    for name in test_cell.split(", "):
        assert f"def {name}(" in tests, name


def test_rules_of_sequences_name_existing_code_and_tests() -> None:
    page = (ROOT / "node/DESIGN.md").read_text()
    table = page.split("| client that needs it |\n|---|---|---|---|\n")[1].split("\n\n")[0]
    tests = "".join(file.read_text() for file in (ROOT / "tests/node").rglob("*.py"))
    owners = {}
    for path in (
        "node.kafka.broker",
        "node.kafka.handlers.produce",
        "replication.api.producers",
        "replication.model.kafka_ids",
        "replication.state.kafka.open_transactions",
    ):
        module = import_module(f"cute_logger.{path}")
        owners |= vars(module) | {path.rpartition(".")[2]: module}
    for row in table.splitlines():
        check_rule(row, owners, tests)


def test_each_where_do_i_change_row_names_one_file() -> None:
    table = section("Where do I change …?").split("| what | where |\n")[1]
    _, *rows = re.findall(r"^\|.*\|$", table, re.MULTILINE)
    assert len(rows) >= 20
    for row in rows:
        assert len(FILE.findall(row)) == 1, row


@pytest.mark.pages
@pytest.mark.parametrize("page", REFERENCE, ids=lambda page: str(page.relative_to(ROOT)))
def test_generated_reference_is_current(page: Path) -> None:
    """Each setting, metric, error and command is described only where it is defined."""
    assert page.read_text() == REFERENCE[page](), "run `make docs` and commit what it changes"


LEVELS_BEFORE_THE_RISE = {
    "commands/backup/stream_source.py": {"KEPT_TOMBSTONES"},
    "replication/api/reads.py": {"KEPT_TOMBSTONES"},
    "replication/engine/health/clocks.py": {"LOG_TIME"},
    "replication/engine/engine.py": {"LOG_TIME", "LIFTED_FENCES"},
    "replication/engine/recovery/forced_recovery.py": {
        "FENCING",
        "FORMER_VOTERS",
        "AWAITED_VOTERS",
    },
    "replication/engine/recovery/token_guard.py": {"TOKEN_MODES"},
    "replication/streams/compaction/schedule.py": {"SMALL_COMPACTIONS"},
    "replication/streams/global_order/order.py": {"GLOBAL_ORDER"},
    "testing/sim/engine/checks/kafka_model.py": {"PREPARED_TRANSACTIONS"},
}
"""The code outside apply that meets a state below the base level, and the levels that it asks for.

It runs until the leader's rise is applied, on a stopped folder or a backup, or as a model of apply.
"""


def test_only_apply_asks_for_a_level_up_to_the_base() -> None:
    past = {
        name
        for name, value in vars(levels).items()
        if isinstance(value, int) and value <= levels.BASE_LEVEL and not name.endswith("_LEVEL")
    }
    found = {}
    for module in MODULES:
        path, source = module.relative_to(ROOT).as_posix(), module.read_text()
        uses = re.findall(r"\blevels(?:\.| import )(\([^)]+\)|\w+(?:, \w+)*)", source)
        names = past & {*re.findall(r"\w+", " ".join(uses))}
        if names and not path.startswith(("replication/state/", "replication/model/")):
            found[path] = names
    assert found == LEVELS_BEFORE_THE_RISE
