"""Positions of files through rotations, with rounds of the sender between chosen steps."""

from __future__ import annotations

import errno
import gzip
import itertools
import json
import os
import random
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest

from cute_logger import Client, Record
from cute_logger.commands.ship import file_sender, identity, neighbours, watcher
from cute_logger.commands.ship.entries import Source
from cute_logger.commands.ship.file_sender import FileSender
from cute_logger.commands.ship.positions import Positions
from support.extent import extent
from support.log_files import ROTATIONS, compress, messages, numbered, rotate, rotate_to, write
from support.seeds import seeds
from support.waiting import until_blocking

pytestmark = [pytest.mark.real, pytest.mark.slow]

APP = Path("app.log")
BANNER = [f"the same banner, line {number}" for number in range(100)]


@pytest.fixture
def log(cute_cluster, tmp_path, monkeypatch) -> Client:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(file_sender, "SETTLE_S", 0)
    monkeypatch.setattr(file_sender, "TRACEBACK_S", 0)
    monkeypatch.setattr(identity, "REWRITING_S", 0)
    return cute_cluster.client()


def sender(log: Client, *patterns: str, host: str = "web-1", follow: bool = False) -> FileSender:
    made = FileSender(
        log, "logs", Source(host), patterns or [str(APP)], create=True, follow=follow, warn=print
    )
    time.sleep(0.02)  # the file system's clock lags by up to a tick
    return made


def ship(log: Client, *patterns: str, host: str = "web-1") -> int:
    with closing(sender(log, *patterns, host=host)) as once:
        once.run()
    return once.counts["stored"]


def short_log_names(method: str) -> str:
    """Return a form of names for a short log's rotations. Its plain copy needs a date."""
    return "app__2026-01-1{}.log" if method == "copytruncate" else "app-{}.log"


@pytest.fixture
def follower(log: Client) -> Iterator[FileSender]:
    with closing(sender(log, follow=True)) as made:
        yield made


@pytest.fixture
def cut_power(monkeypatch) -> Callable[[Callable[[], object]], list[str]]:
    """A function that appends lines, calls `send`, and drops them again unless they were synced."""
    synced: dict[int, int] = {}

    def sync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        synced[status.st_ino] = status.st_size

    def cut(send: Callable[[], object]) -> list[str]:
        before = APP.stat()
        synced[before.st_ino] = before.st_size
        lines = write(APP, [f"before the power cut {next(numbers)}"])
        send()
        os.truncate(APP, synced[before.st_ino])
        return lines if APP.stat().st_size > before.st_size else []

    numbers = itertools.count()
    monkeypatch.setattr(os, "fdatasync", sync, raising=False)
    return cut


@pytest.mark.parametrize("seed", seeds(extent(2, 40)))
def test_two_senders_store_each_line_once_at_any_step_of_a_rotation(log, cut_power, seed) -> None:
    rng, written = random.Random(seed), []
    pattern, banner = rng.choice(["app.log", "*.log", "app.log*"]), BANNER * (seed % 2)
    write(APP, banner)
    ship(log, pattern)
    with ExitStack() as stack:
        senders = [stack.enter_context(closing(sender(log, pattern, follow=True))) for _ in "ab"]

        def maybe_send() -> None:
            if rng.random() < 0.3:
                rng.choice(senders).send_round()
            elif rng.random() < 0.1:
                ship(log, pattern)

        for _ in range(8):
            for _ in range(2):
                written += write(APP, numbered(len(written), rng.choice([1, 3, 40, 900])))
                maybe_send()
            written += cut_power(maybe_send)
            rotate(APP, rng.random() < 0.5, rng.random() < 0.5, maybe_send)
            write(APP, banner)
            maybe_send()
    written += write(APP, numbered(len(written), 1))
    ship(log, pattern)
    stored = messages(log)
    assert [each for each in stored if each not in banner] == written
    assert len(stored) == len(written) + 9 * len(banner)


@pytest.mark.parametrize(
    ("pattern", "is_numbered"), [("app.log", False), ("app.log", True), ("*", False)]
)
@pytest.mark.parametrize("seed", seeds(extent(2, 30)))
def test_each_line_is_stored_once_under_arbitrary_rotation_names(
    log, cut_power, monkeypatch, pattern, is_numbered, seed
) -> None:
    monkeypatch.setattr(file_sender, "COPY_S", 3600)
    monkeypatch.setattr(file_sender, "MOVED_S", seed % 2 * 60)
    rng, written, numbers = random.Random(seed), [], itertools.count()
    with ExitStack() as stack:

        def start() -> FileSender:
            return stack.enter_context(closing(sender(log, pattern, follow=True)))

        def maybe_send() -> None:
            if rng.random() < 0.1:
                senders.pop(0).close()
                senders.append(start())
            if rng.random() < 0.3:
                rng.choice(senders).send_round()

        senders = [start(), start()]
        for method in rng.sample(ROTATIONS, len(ROTATIONS)):
            written += write(APP, numbered(len(written), rng.choice([20, 900])))
            if pattern != "*" or rng.random() < 0.5:  # an unnamed file must be partly sent
                rng.choice(senders).send_round()
            written += cut_power(maybe_send)
            written += write(APP, numbered(len(written), rng.choice([0, 1, 40])))
            name = rng.choice(["app-{}.log", "app__{}.log", "{}", "z{}.txt"])
            name = (
                f"app-{next(numbers)}.log" if is_numbered else name.format(rng.randbytes(3).hex())
            )
            rotate_to(APP, name, method, maybe_send)
    ship(log, pattern)
    assert sorted(messages(log)) == sorted(written)


@pytest.mark.parametrize("method", ROTATIONS)
@pytest.mark.parametrize("name", ["app-{}.log", "app__2026-01-{:02}.log"])
def test_an_unnamed_rotation_is_continued_and_later_ones_are_sent(
    log, capsys, method, name
) -> None:
    write(Path(name.format(30)), ["from before the first run"])
    written = write(APP, numbered(0, 20))
    ship(log)
    write(Path("other.log"), [*numbered(0, 19), *BANNER])
    for number, count in enumerate([5, 1, 40], 8):
        written += write(APP, numbered(len(written), count))
        rotate_to(APP, name.format(number), method)
        time.sleep(0.02)
    written += write(APP, numbered(len(written), 5))
    ship(log)
    assert (messages(log), capsys.readouterr().out) == (written, "")
    assert (ship(log), ship(log, "app*")) == (0, 1)


@pytest.mark.parametrize("method", ROTATIONS)
@pytest.mark.parametrize("seed", seeds(extent(1, 20)))
def test_a_known_form_of_names_finds_short_and_unseen_files(log, method, seed, monkeypatch) -> None:
    monkeypatch.setattr(file_sender, "MOVED_S", seed % 2 * 60)
    rng, written = random.Random(seed), write(APP, numbered(0, 20))
    ship(log)
    for number in range(12):
        written += write(APP, numbered(len(written), rng.choice([0, 1, 40])))
        rotate_to(APP, f"app-{number}.log", method)
        time.sleep(0.02)
        for _ in range(rng.randrange(3)):
            written += write(APP, numbered(len(written), rng.choice([0, 1, 40])))
            ship(log)
    ship(log)
    assert messages(log) == written


@pytest.mark.parametrize("method", ROTATIONS)
@pytest.mark.parametrize("commits", [0, 1, 2])
def test_a_run_that_dies_among_unnamed_rotations_is_resumed(
    log, method, commits, monkeypatch
) -> None:
    written = write(APP, numbered(0, 20))
    ship(log)
    for number in range(3):
        rotate_to(APP, f"app-{number}.log", method)
        time.sleep(0.02)
        written += write(APP, numbered(len(written), 20))
    commit, numbers = Positions.commit, itertools.count()

    def die(positions: Positions, records: list[Record]) -> None:
        if next(numbers) > commits:
            raise KeyboardInterrupt
        commit(positions, records)

    with monkeypatch.context() as patch:
        patch.setattr(file_sender, "CHANGES_MAX", 1)
        patch.setattr(Positions, "commit", die)
        with pytest.raises(KeyboardInterrupt):
            ship(log)
    ship(log)
    assert messages(log) == written


@pytest.mark.parametrize("method", ROTATIONS)
@pytest.mark.parametrize("banner", [["started"], BANNER], ids=["short", "long"])
def test_unnamed_rotations_that_begin_alike_are_all_sent(log, method, banner) -> None:
    name = "app-{}.log" if banner is BANNER else short_log_names(method)
    written = write(APP, [*banner])
    ship(log)
    for number, count in enumerate([5, 40, 1]):
        written += write(APP, banner if number else [])
        written += write(APP, numbered(len(written), count))
        rotate_to(APP, name.format(number), method)
        time.sleep(0.02)
    ship(log)
    ship(log)
    assert sorted(messages(log)) == sorted(written)


@pytest.mark.parametrize("method", ROTATIONS)
@pytest.mark.parametrize("pattern", ["app.log", "*"])
def test_a_short_log_is_continued_in_a_copy_that_is_named_after_it(log, method, pattern) -> None:
    dated = ["app__2026-01-31_00-00-00.log", "app20260131.log", "20260131-app.log"]
    dated += ["app-01-31-2026", "app.log-2026-01"]
    written: list[str] = []
    for number, name in enumerate([*dated, short_log_names(method).format(1)]):
        (path := Path(f"{number}/app.log")).parent.mkdir()
        written += write(path, numbered(len(written), 1))
        ship(log, f"{number}/{pattern}")
        written += write(path, numbered(len(written), 2))
        rotate_to(path, name, method)
        written += write(path, numbered(len(written), 1))
        ship(log, f"{number}/{pattern}")
        assert messages(log) == written, name


@pytest.mark.parametrize("method", ROTATIONS)
def test_a_short_log_that_is_followed_through_its_rotation_is_sent_once(
    log, method, monkeypatch
) -> None:
    monkeypatch.setattr(file_sender, "COPY_S", 3600)
    with closing(sender(log, "app*", follow=True)) as follower:
        written = write(APP, numbered(0, 3))
        follower.send_round()
        written += write(APP, numbered(3, 2))
        rotate_to(APP, short_log_names(method).format(1), method, follower.send_round)
    ship(log, "app*")
    assert messages(log) == written


@pytest.mark.parametrize("banner", [["started"], BANNER], ids=["short", "long"])
def test_a_new_generation_that_begins_alike_does_not_hide_the_copy(log, banner) -> None:
    written = write(APP, [*banner])
    ship(log)
    written += write(APP, ["first run"])
    with APP.open():  # or the new file may get the same inode
        rotate_to(APP, "app-1.log", "gzip")
        written += write(APP, [*banner, "second run"])
    ship(log)
    assert (messages(log), ship(log)) == (written, 0)


@pytest.mark.parametrize("form", ["app-{}.log", "{}-app.log", "app-202601{}.log", "app.log-{}"])
def test_other_logs_are_not_sent_when_a_short_one_is_truncated(log, form) -> None:
    write(APP, ["started"])
    ship(log)
    write(Path(form.format(2)), ["started", "private"])
    write(Path(form.format(3)), ["private"])
    APP.write_text("mine\n")
    ship(log)
    assert messages(log) == ["started", "mine"]


def test_a_short_gzip_does_not_make_other_logs_its_later_generations(log) -> None:
    written = write(APP, ["started"])
    ship(log)
    written += write(APP, ["mine"])
    rotate_to(APP, "app-1.log", "gzip")
    write(Path("app-3.log"), ["private"])
    ship(log)
    assert (messages(log), ship(log)) == (written, 0)


def test_a_new_log_that_begins_like_a_deleted_short_one_is_sent_whole(log) -> None:
    written = write(APP, ["started"])
    ship(log, "app*")
    written += write(Path("app-2.log"), ["started", "second"])
    APP.unlink()
    ship(log, "app*")
    assert messages(log) == written


@pytest.mark.parametrize("backup", ["keep.txt", "keep.gz", "app.log.bak", "app-01-31-2026.log"])
@pytest.mark.parametrize("count", [2, 40])
def test_a_line_that_is_edited_out_is_not_sent_from_a_backup(log, backup, count) -> None:
    written = write(APP, numbered(0, count))
    ship(log)
    write(APP, ["secret", "fine"])
    data = APP.read_bytes()
    Path(backup).write_bytes(gzip.compress(data) if backup.endswith(".gz") else data)
    written += write(Path("edited"), [*written, "fine"])[count:]
    os.rename("edited", APP)
    ship(log)
    assert messages(log) == written


def test_a_file_that_is_rewritten_beside_its_backup_is_continued(log) -> None:
    written = write(APP, numbered(0, 2))
    ship(log)
    Path("app-1.log.gz").write_bytes(gzip.compress(APP.read_bytes()))
    written += write(shutil.copy(APP, Path("new")), numbered(2, 1))
    os.rename("new", APP)
    ship(log)
    assert messages(log) == written


@pytest.mark.parametrize("other", ["app2.log", "app-error.log", "app-2.log", "shop.log"])
@pytest.mark.parametrize("is_shipped", [False, True])
def test_short_logs_that_begin_alike_keep_their_own_copies(log, other, is_shipped) -> None:
    paths = [APP, Path(other)]
    names = [each.name for each in paths[: 1 + is_shipped]]
    for path in paths:
        write(path, ["started"])
    ship(log, *names)
    for path in paths:
        write(path, [path.name])
        rotate_to(path, f"{path.stem}-1.log", "gzip")
    ship(log, *names)
    assert sorted(messages(log)) == sorted([*names, *["started"] * len(names)])


def test_the_rotations_of_another_instance_are_not_sent(log) -> None:
    written = write(Path("web1.log"), numbered(0, 20))
    ship(log, "web1.log")
    rotate_to(Path("web1.log"), "web1-1.log", "gzip")
    for name in ("web2-2.log", "web12-2.log", "web1-2.txt", "web1-error-2.log"):
        write(Path(name), ["private"])
    ship(log, "web1.log")
    assert messages(log) == written


def test_a_damaged_unnamed_rotation_is_an_error(log) -> None:
    write(APP, numbered(0, 20))
    ship(log)
    for number in range(2):
        write(APP, BANNER)
        rotate_to(APP, f"app-{number}.log", "gzip")
    os.truncate("app-1.log.gz", 100)
    with closing(sender(log)) as once:
        once.run()
    assert once.errors == {os.path.abspath("app-1.log.gz"): "its gzip data is truncated"}


def test_a_neighbour_with_the_same_lines_is_not_taken_for_a_rotation(log) -> None:
    for name, count in (("short", 2), ("open", 20), ("sent", 30)):
        for suffix in ("log", "txt"):
            write(Path(f"{name}.{suffix}"), [name, *numbered(0, count)])
    ship(log, "*.log", "sent.txt")
    for path in [*Path().glob("*.log")]:
        write(path.with_suffix(".txt"), ["private"])
        path.unlink()
    with open("open.txt", "a"):
        assert ship(log, "*.log") == 0


@pytest.mark.parametrize(
    ("pattern", "other"), [("**/app.log", "webapp.log"), ("*.log", ".private.log")]
)
def test_the_file_of_another_command_is_not_sent(log, pattern, other) -> None:
    write(Path(other), ["one"])
    ship(log, other)
    write(Path(other), ["private"])
    write(APP, ["two"])
    ship(log, pattern)
    assert messages(log) == ["one", "two"]


@pytest.mark.parametrize("pattern", ["**/app.log", "*/*/a?p.log", "a/**/*.log"])
def test_a_file_that_was_renamed_out_of_its_pattern_is_continued(log, pattern) -> None:
    (path := Path("a/b/app.log")).parent.mkdir(parents=True)
    write(path, ["one"])
    ship(log, pattern)
    write(path.rename("a/b/done"), ["two"])
    ship(log, pattern)
    assert messages(log) == ["one", "two"]


def test_short_lived_neighbours_do_not_hold_up_the_search_for_a_copy(log, monkeypatch) -> None:
    scandir, scans = os.scandir, itertools.count()

    @contextmanager
    def scan_busy_folder(folder: str) -> Iterator[object]:
        assert next(scans) < 50, "the search starts over without end"
        Path("temporary").touch()
        with scandir(folder) as entries:
            yield entries
        os.unlink("temporary")

    write(APP, numbered(0, 20))
    ship(log)
    write(APP, numbered(20, 5))
    rotate_to(APP, "app__1.log", "copytruncate")
    with monkeypatch.context() as patch:
        patch.setattr(neighbours, "os", SimpleNamespace(**vars(os) | {"scandir": scan_busy_folder}))
        ship(log)
    assert messages(log) == numbered(0, 25)


def test_an_unknown_copy_without_the_last_sent_lines_is_not_sent_again(log) -> None:
    write(APP, numbered(0, 50))
    shutil.copy(APP, "app__1.log")
    os.utime("app__1.log", (time.time() - 1,) * 2)
    write(APP, numbered(50, 5))
    ship(log)
    os.truncate(APP, 0)
    assert ship(log, "*") == 0


def test_two_followed_files_that_keep_getting_the_same_lines_are_both_sent(
    log, monkeypatch
) -> None:
    monkeypatch.setattr(file_sender, "COPY_S", 0.3)
    written: list[str] = []
    with closing(sender(log, "*.log", follow=True)) as both:

        def is_complete() -> bool:
            lines = numbered(len(written), 20)
            written.extend(write(APP, lines) + write(Path("all.log"), lines))
            both.send_round()
            return both.counts["stored"] == len(written)

        until_blocking(is_complete)


def test_a_failed_sync_fails_no_run(log, monkeypatch, capsys) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "fdatasync", fail, raising=False)
    write(APP, ["one"])
    assert (ship(log), capsys.readouterr().out) == (1, "")


@pytest.mark.parametrize("compresses", [False, True])
def test_a_backlog_delays_only_the_later_files_of_its_own_log(log, monkeypatch, compresses) -> None:
    monkeypatch.setattr(file_sender, "SHARE_BYTES", 1)
    write(APP, numbered(0, 2000))
    rotate(APP, copies=False, compresses=compresses)
    write(APP, numbered(2000, 1))
    write(Path("other.log"), ["other"])
    with closing(sender(log, "*", follow=True)) as both:
        until_blocking(lambda: both.send_round() and both.counts["stored"] >= 2002)
    stored = messages(log)
    assert stored.index("other") < 2000
    assert [each for each in stored if each != "other"] == numbered(0, 2001)


def test_a_file_that_comes_and_goes_during_a_slow_commit_is_sent(
    log, follower, monkeypatch
) -> None:
    commit = Positions.commit

    def slow_commit(*arguments) -> None:
        APP.unlink()
        write(APP, ["two"])
        inode = APP.stat().st_ino
        until_blocking(lambda: inode in [key[1] for key in [*follower._watcher._files]])
        APP.unlink()
        commit(*arguments)

    write(APP, ["one"])
    with monkeypatch.context() as patch:
        patch.setattr(watcher, "WATCH_S", 0.01)
        patch.setattr(Positions, "commit", slow_commit)
        follower.send_round()
    follower.send_round()
    assert messages(log) == ["one", "two"]


def test_a_file_is_kept_open_once_descriptors_are_free(log, follower, monkeypatch) -> None:
    write(APP, ["one"])
    with monkeypatch.context() as patch:
        patch.setattr(file_sender.resource, "getrlimit", lambda _: (0, 0))
        follower.send_round()
    follower.send_round()
    write(APP, ["two"])
    APP.unlink()
    follower.send_round()
    assert messages(log) == ["one", "two"]


def test_earlier_files_cost_no_listing_each(log, monkeypatch) -> None:
    for number in range(60):
        write(Path(f"job-{number}x"), numbered(number, 1))
    ship(log, "job-*")
    for number in range(30):
        os.unlink(f"job-{number}x")
    listed, listdir = [], os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: listed.append(path) or listdir(path))
    write(APP, ["one"])
    assert (ship(log), ship(log, "job-*")) == (1, 0)
    assert len(listed) < 10


def test_short_files_are_not_compared_with_unrelated_positions(log, monkeypatch) -> None:
    compared, holds = [], identity.holds
    monkeypatch.setattr(identity, "holds", lambda *both: compared.append(both) or holds(*both))
    for name in "ab":
        for number in range(20):
            write(Path(f"{name}{number}"), ["started"])
        assert ship(log, f"{name}*") == 20
    assert len(compared) < 100


def test_a_position_of_0_6_0_resumes_after_a_trim(log) -> None:
    write(APP, numbered(0, 20))
    ship(log)
    last = log.read("logs.positions")[-1]
    released = {
        k: v for k, v in last.json().items() if k not in ("minute_s", "is_retired", "cursor")
    }
    receipt = log.produce("logs.positions", Record(json.dumps(released), last.key))
    log.trim("logs.positions", receipt.last_offset)
    write(APP, numbered(20, 1))
    assert (ship(log), messages(log)) == (1, numbered(0, 21))


@pytest.mark.parametrize(
    "runs",
    [[range(60)], [range(60, 120)], [range(120)], [[10], [80], [81]], [range(70), range(70, 300)]],
)
def test_lines_of_a_repeated_hour_get_their_true_times(log, runs) -> None:
    zone, start = ZoneInfo("Europe/Berlin"), datetime(2025, 10, 26, tzinfo=UTC)
    expected = []
    for minutes in runs:
        times = [start + timedelta(minutes=each) for each in minutes]
        write(APP, [f"{each.astimezone(zone):%F %T} INFO order taken" for each in times])
        os.utime(APP, (times[-1].timestamp(),) * 2)
        expected += [each.timestamp() * 1000 for each in times]
        once = FileSender(
            log, "logs", Source("h", zone), [str(APP)], create=True, follow=False, warn=print
        )
        with closing(once):
            once.run()
    assert [
        each.timestamp for each in log.read_iter("logs", consistency="linearizable")
    ] == expected


def test_equal_files_are_distinct_by_name_and_host_but_not_by_link(log) -> None:
    for name in ("a.log", "b.log", "c.log"):
        write(Path(name), BANNER)
    os.link("a.log", "hard.log")
    os.symlink("a.log", "soft.log")
    assert [ship(log, each) for each in ("a.log", "b.log", "*.log", "*.log")] == [100, 100, 100, 0]
    assert ship(log, "a.log", host="web-2") == 100
    os.rename("b.log", "moved.log")
    assert ship(log, "*.log") == 0


def test_a_reused_inode_starts_again_and_a_rewritten_file_continues(
    log, follower, monkeypatch
) -> None:
    write(APP, numbered(0, 5))
    ship(log)
    APP.write_text("")
    write(APP, numbered(5, 9))
    ship(log)
    APP.unlink()
    write(APP, numbered(5, 3))
    monkeypatch.setattr(identity, "REWRITING_S", 3600)
    follower.send_round()
    write(APP, numbered(8, 9))
    follower.send_round()
    assert messages(log) == numbered(0, 17)


@pytest.mark.parametrize("compresses", [False, True])
def test_a_copy_without_the_last_sent_lines_is_not_sent_again(log, compresses) -> None:
    write(APP, numbered(0, 50))
    ship(log)
    shutil.copy(APP, "app.log.1")
    write(APP, numbered(50, 5))
    ship(log)
    os.truncate(APP, 0)
    os.truncate(APP, 3 << 20)  # the hole of a writer without O_APPEND
    if compresses:
        compress(Path("app.log.1"))
    write(APP, numbered(55, 5))
    ship(log)
    assert messages(log) == numbered(0, 60)


def test_a_later_file_that_begins_alike_is_not_taken_for_such_a_copy(log) -> None:
    write(APP, BANNER + numbered(0, 9))
    ship(log)
    APP.unlink()
    write(Path("app.log.1"), BANNER + numbered(9, 1))
    assert ship(log) == 101


@pytest.mark.parametrize(
    "name", ["app.log-20250131", "app.log.2025-01-31_12", "app-2025-01-31.0.log"]
)
def test_only_siblings_that_were_rotated_since_the_first_run_are_sent(log, name) -> None:
    write(Path("app.log.7"), ["older"])
    APP.touch()
    ship(log)
    write(Path("app-2.log"), ["unrelated"])
    write(APP, ["rotated"])
    compress(APP.rename(name))
    ship(log, "app.lo?")
    assert messages(log) == ["rotated"]


def test_a_deleted_file_is_read_until_its_writer_closes_it(log, follower, monkeypatch) -> None:
    monkeypatch.setattr(file_sender, "MOVED_S", 0)
    with APP.open("wb", buffering=0) as file:
        for data in (b"one\nK\xc3", b"\xb6ln\n", b"last"):
            file.write(data)
            follower.send_round()
            APP.unlink(missing_ok=True)
        assert messages(log) == ["one", "Köln"]
    until_blocking(lambda: follower.send_round() or not follower._files)
    assert messages(log) == ["one", "Köln", "last"]


def test_a_single_run_leaves_a_line_that_is_being_written(log) -> None:
    with APP.open("wb", buffering=0) as file:
        file.write(b"one\nt")
        ship(log)
        file.write(b"wo")
    assert (ship(log), ship(log), messages(log)) == (1, 0, ["one", "two"])


def test_batches_stay_within_the_limits_of_a_transaction(log) -> None:
    for number in range(120):
        write(Path(f"{number}.log"), ["a"] * (1 if number else 11_000))
    write(APP, ["b" * 9000 + "\x01" * 900_000])
    ship(log, "*.log")
    assert "".join(messages(log)) == "a" * 11_119 + APP.read_text()[:-1]


def test_a_position_is_forgotten_only_after_its_file_was_absent(log, monkeypatch) -> None:
    def known() -> list[bytes]:
        ship(log)
        positions = Positions(log, log.stream("logs"), "web-1").by_id.values()
        return sorted(os.path.basename(each.path) for each in positions)

    for name in ("app.log", "gone.log", "other.log"):
        write(Path(name), [name])
    ship(log, "*.log")
    os.unlink("gone.log")
    compress(Path("other.log"))
    assert known() == known() == [b"app.log", b"gone.log", b"other.log"]
    monkeypatch.setattr(file_sender, "FORGET_S", 0)
    assert known() == known() == [b"app.log", b"other.log"]


def test_a_recreated_stream_gets_the_lines_again_and_a_trimmed_one_does_not(
    log, follower, monkeypatch
) -> None:
    write(APP, ["one"])
    follower.send_round()
    log.delete_stream("logs")
    write(APP, ["two"])
    follower.send_round()
    assert messages(log) == ["one", "two"]
    log.delete_stream("logs")
    monkeypatch.setattr(file_sender, "CHECK_S", 0)
    follower.send_round()  # without a new line
    assert messages(log) == ["one", "two"]
    log.trim("logs", 2)
    assert ship(log) == 0


def test_positions_survive_their_compaction(log, follower) -> None:
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1, "segment.ms": 1}
    log.create_stream("logs.positions", config)
    for number in range(5):
        write(APP, numbered(number, 1))
        follower.send_round()
    until_blocking(lambda: len(log.read("logs.positions")) < 6)
    assert ship(log) == 0


def test_the_rest_of_a_file_is_found_under_any_name_in_its_folder(log) -> None:
    write(APP, numbered(0, 2))
    ship(log)
    write(moved := APP.rename("app-1.log"), numbered(2, 2))
    write(APP, numbered(4, 2))
    assert (ship(log), ship(log), messages(log)) == (4, 0, numbered(0, 6))
    moved.write_text("another use of the inode\n")
    assert ship(log) == 0


def test_the_rest_of_a_links_former_target_is_sent(log) -> None:
    for day, name in enumerate(["monday", "tuesday"]):
        APP.unlink(missing_ok=True)
        APP.symlink_to(name)
        write(APP, numbered(2 * day, 1))
        ship(log)
        write(APP, numbered(2 * day + 1, 1))
    assert (ship(log), messages(log)) == (1, numbered(0, 4))


def test_a_file_that_appears_and_rotates_between_two_runs_is_sent(log) -> None:
    write(APP, ["one"])
    ship(log, "*.log")
    write(new := Path("new.log"), ["two"])
    rotate(new, copies=False, compresses=True)
    time.sleep(0.02)
    assert (ship(log, "*.log"), messages(log)) == (1, ["one", "two"])


def test_a_job_with_the_same_output_each_night_is_not_taken_for_a_copy(log) -> None:
    write(APP, BANNER)
    ship(log)
    for _ in range(2):
        rotate(APP, copies=False, compresses=False)
        time.sleep(0.02)
        write(APP, BANNER)
    assert (ship(log), ship(log)) == (200, 0)


def test_files_that_begin_alike_in_other_folders_are_distinct(log) -> None:
    for name in ("a/app.log", "b/app.log.1", "c/app.log", "d/app.log.1"):
        Path(name).parent.mkdir()
        write(Path(name), ["started"])
    assert [ship(log, each) for each in ("a/*", "b/*", "a/*")] == [1, 1, 0]
    Path("d/app.log").touch()
    assert ship(log, "[ad]/*") == 1
    shutil.rmtree("a")
    assert ship(log, "c/*") == 1


def test_a_moved_file_is_read_on_although_no_writer_is_visible(log, follower) -> None:
    write(APP, ["one"])
    follower.send_round()
    os.renames(APP, moved := Path("old/app.log"))
    follower.send_round()
    write(moved, ["two"])
    follower.send_round()
    assert messages(log) == ["one", "two"]


def test_a_carriage_return_does_not_end_a_half_written_line(log, follower) -> None:
    with APP.open("wb", buffering=0) as file:
        for data in (b"one\n10%\r50%", b"\rdone\n"):
            file.write(data)
            follower.send_round()
    assert messages(log) == ["one", "10%\r50%\rdone"]


def test_a_file_that_is_copied_and_deleted_is_sent_once(log, follower) -> None:
    write(APP, numbered(0, 2))
    follower.send_round()
    write(APP, numbered(2, 2))
    shutil.copy(APP, "app.log.1")
    APP.unlink()
    follower.send_round()
    assert (ship(log), messages(log)) == (0, numbered(0, 4))


def test_a_file_that_is_deleted_in_each_of_its_forms_is_sent_once(log, follower) -> None:
    write(APP, numbered(0, 2))
    follower.send_round()
    rotate(APP, copies=False, compresses=True, step=follower.send_round)
    os.unlink("app.log.1.gz")
    follower.send_round()
    assert messages(log) == numbered(0, 2)


def test_a_replaced_file_is_not_sent_again_when_its_successor_rotates(log, follower) -> None:
    for count in (2, 4):
        write(new := Path("new"), numbered(0, count))
        new.rename(APP)
        follower.send_round()
    rotate(APP, copies=False, compresses=False, step=follower.send_round)
    assert messages(log) == numbered(0, 4)
