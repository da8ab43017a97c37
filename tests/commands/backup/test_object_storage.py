"""`cute backup` with an S3 server instead of a folder."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import parse_qs
from urllib.request import Request, urlopen

import pytest

from support.command import cute

from ...node.conftest import Node

pytestmark = [pytest.mark.real, pytest.mark.slow]

pytest.importorskip("s3fs", reason="backups in object storage need the extra s3")
moto = pytest.importorskip("moto.server", reason="needs moto, an S3 server for tests")
serving = pytest.importorskip("werkzeug.serving")

DENIED = b"<?xml version='1.0'?><Error><Code>AccessDenied</Code><Message>No.</Message></Error>"


class Guarded:
    """An S3 server that allows access only below `bucket/cute/`."""

    def __init__(self) -> None:
        self._server = moto.DomainDispatcherApplication(moto.create_backend_app)
        self.is_open = True

    def __call__(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        if self.is_open:
            answer: Iterable[bytes] = self._server(environ, start)
            return answer
        prefix = parse_qs(environ["QUERY_STRING"]).get("prefix", [""])[0]
        is_list = environ["REQUEST_METHOD"] == "GET" and environ["PATH_INFO"].strip("/") == "bucket"
        name = prefix if is_list else environ["PATH_INFO"].removeprefix("/bucket/")
        if name.startswith("cute/"):
            heads = list[Any]()
            body = b"".join(self._server(environ, lambda *head: heads.append(head)))
            # Who may not list the whole bucket is not told either that something is not there.
            if not heads[0][0].startswith("404"):
                start(*heads[0])
                return [body]
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [DENIED]


@pytest.fixture
def storage() -> Iterator[dict[str, str]]:
    """Start an S3 server, and yield the environment variables that point clients to it."""
    guarded = Guarded()
    server = serving.make_server("127.0.0.1", 0, guarded, threaded=True)
    thread = Thread(target=server.serve_forever)
    thread.start()
    url = f"http://127.0.0.1:{server.server_port}"
    with urlopen(Request(f"{url}/bucket", method="PUT")):
        guarded.is_open = False
    yield {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    server.shutdown()
    thread.join()
    server.server_close()


def remove_one(url: str, folder: str) -> str:
    """Delete one file directly from the bucket, and return its name."""
    with urlopen(f"{url}/bucket?list-type=2&prefix={folder}/") as listed:
        name = re.findall("<Key>(.*?)</Key>", listed.read().decode())[0]
    signed = {"Authorization": "AWS key:signature"}
    with urlopen(Request(f"{url}/bucket/{name}", method="DELETE", headers=signed)):
        return str(name)


async def test_object_storage_refusals_are_reported_clearly(
    node: Node, storage: dict[str, str]
) -> None:
    elsewhere = await cute(
        "backup", "create", "s3://other/cute", "--server", node.config.http_url, **storage
    )
    assert elsewhere.code == 1
    assert "s3://other/cute: access denied (No); requires valid credentials" in elsewhere.stderr
    nameless = storage | {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}
    assert "no credentials" in (await cute("backup", "ls", "s3://bucket/cute", **nameless)).stderr


async def test_backups_in_object_storage(
    node: Node, storage: dict[str, str], tmp_path: Path
) -> None:
    url = "s3://bucket/cute"

    async def backup(*words: str) -> dict[str, Any]:
        done = await cute("backup", words[0], url, *words[1:], "--json", **storage)
        assert done.code == 0, done.stderr
        return json.loads(done.stdout)

    await node.create("orders", **{"segment.bytes": "16KiB"})
    for number in range(12):
        await node.append("orders", f"{number:04d}" * 2000)
    servers = ("--server", node.config.http_url)
    first = await backup("create", *servers)
    await node.append("orders", "new")
    second = await backup("create", *servers, "--keep", "1d")
    assert second["sent_bytes"] < first["sent_bytes"]
    assert [each["index"] for each in (await backup("ls"))["backups"]] == [
        first["index"],
        second["index"],
    ]
    assert await backup("verify") == {"sound": 2, "damages": []}
    for until, records in ((), 13), (("--until", "orders:12"), 12):
        target = (
            "--data",
            str(tmp_path / str(records)),
            "--id",
            "n1",
            "--cluster",
            "n1=127.0.0.1:1",
        )
        made = await backup("restore", *target, *until)
        assert made["streams"]["orders"]["records"] == records
    lost = remove_one(storage["AWS_ENDPOINT_URL"], f"cute/{first['cluster_id']}/checkpoints")
    done = await cute("backup", "verify", url, **storage)
    assert f"s3://bucket/{lost} is missing" in done.stdout.decode()
