"""Errors about the root token's file name its path, but never its contents."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.node.config import ConfigError
from cute_logger.node.config_sources import load_config
from cute_logger.node.requests.admission.access import root_tokens
from support.command import cute

pytestmark = pytest.mark.slow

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


def test_no_root_token_without_the_setting() -> None:
    assert root_tokens(CONFIG) == []


@pytest.mark.parametrize("end", [b"", b"\n", b"\r\n", b" \n\n"])
def test_root_token_is_the_only_line_of_its_file(file, end, caplog) -> None:
    file.write_bytes(b"s3cret" + end)
    assert token_in(file) == "s3cret"
    assert not caplog.records


def test_spaces_before_a_token_are_ignored(file) -> None:
    file.write_bytes(b" s3cret \n\t other\n")
    assert root_tokens(replace(CONFIG, root_token_file=str(file))) == ["s3cret", "other"]


@pytest.mark.parametrize(
    "content",
    [b"", b"\n", b"s3cret\nother\nthird\n", b"s3 cret", b"s3cret\xff", b"x" * 1025],
)
def test_invalid_token_file_is_refused_without_showing_its_content(file, content) -> None:
    file.write_bytes(content)
    with pytest.raises(ConfigError) as refused:
        token_in(file)
    assert str(refused.value).startswith(f"root_token_file: {file}: expected one line")
    assert "s3" not in str(refused.value)


@pytest.mark.parametrize("content", [b'"s3cret"', b"'s3cret'\n", b"CUTE_TOKEN=s3cret", b"token=s3"])
def test_quotes_or_a_name_prefix_cause_a_warning(file, content, caplog) -> None:
    file.write_bytes(content)
    assert token_in(file) == content.decode().strip()
    assert "are treated as part of the token" in caplog.text
    assert "s3" not in caplog.text


def test_a_token_may_have_quotes_and_equals_signs_of_its_own(file) -> None:
    for token in ('a"b', "token==", "Zm9v=="):
        file.write_text(token)
        assert token_in(file) == token


def test_world_readable_token_file_causes_a_warning(file, caplog) -> None:
    file.write_bytes(b"s3cret")
    file.chmod(0o644)
    with caplog.at_level(logging.WARNING):
        assert token_in(file) == "s3cret"
    (record,) = caplog.records
    assert vars(record)["path"] == str(file)


@pytest.mark.real
async def test_node_does_not_start_without_its_configured_token_file(tmp_path) -> None:
    path = tmp_path / "nowhere"
    flags = [f"--{name}={value}" for name, value in FLAGS.items()]
    ended = await cute("node", *flags, f"--root-token-file={path}")
    assert ended.code == 2
    assert f"{path} cannot be read" in ended.stderr
    checked = await cute("node", "--check", *flags, f"--root-token-file={path}")
    assert checked.code == 2
    assert f"cannot start: root_token_file: {path} cannot be read" in checked.stdout.decode()
