"""The root token's file: what is wrong with it is said with its path, what it holds is not."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.node.config import ConfigError
from cute_logger.node.config_sources import load_config
from cute_logger.node.requests.admission.access import root_tokens
from support.command import cute

FLAGS = {"id": "n1", "data": "/tmp/n1", "cluster": "n1=127.0.0.1:9101"}
CONFIG = load_config(FLAGS, {})


def token_in(path: Path) -> str:
    (token,) = root_tokens(replace(CONFIG, root_token_file=str(path)))
    return token


@pytest.fixture
def file(tmp_path) -> Path:
    path = tmp_path / "root-token"
    path.touch(mode=0o600)
    return path


def test_there_is_none_without_the_setting() -> None:
    assert root_tokens(CONFIG) == []


@pytest.mark.parametrize("end", [b"", b"\n", b"\r\n", b" \n\n"])
def test_it_is_the_file_s_only_line(file, end, caplog) -> None:
    file.write_bytes(b"s3cret" + end)
    assert token_in(file) == "s3cret"
    assert not caplog.records


@pytest.mark.parametrize(
    "content",
    [b"", b"\n", b"s3cret\nother\nthird\n", b"s3 cret", b" s3cret", b"s3cret\xff", b"x" * 1025],
)
def test_what_is_no_such_line_is_refused_without_showing_it(file, content) -> None:
    file.write_bytes(content)
    with pytest.raises(ConfigError) as refused:
        token_in(file)
    assert str(refused.value).startswith(f"root_token_file: {file}: expected one line")
    assert "s3" not in str(refused.value)


@pytest.mark.parametrize("content", [b'"s3cret"', b"'s3cret'\n", b"CUTE_TOKEN=s3cret", b"token=s3"])
def test_quotes_and_a_name_in_front_are_warned_of(file, content, caplog) -> None:
    file.write_bytes(content)
    assert token_in(file) == content.decode().strip()
    assert "are treated as part of the token" in caplog.text
    assert "s3" not in caplog.text


def test_a_token_may_have_quotes_and_equals_signs_of_its_own(file) -> None:
    for token in ('a"b', "token==", "Zm9v=="):
        file.write_text(token)
        assert token_in(file) == token


def test_a_file_that_all_may_read_is_warned_of(file, caplog) -> None:
    file.write_bytes(b"s3cret")
    file.chmod(0o644)
    with caplog.at_level(logging.WARNING):
        assert token_in(file) == "s3cret"
    (record,) = caplog.records
    assert vars(record)["path"] == str(file)


async def test_a_node_does_not_start_without_the_file_it_was_told_of(tmp_path) -> None:
    path = tmp_path / "nowhere"
    flags = [f"--{name}={value}" for name, value in FLAGS.items()]
    ended = await cute("node", *flags, f"--root-token-file={path}")
    assert ended.code == 2
    assert f"{path} cannot be read" in ended.stderr
    checked = await cute("node", "--check", *flags, f"--root-token-file={path}")
    assert checked.code == 2
    assert f"cannot start: root_token_file: {path} cannot be read" in checked.stdout.decode()
