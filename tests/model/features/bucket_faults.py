"""Backups in a bucket that leaves requests unanswered, and cuts downloads."""

from __future__ import annotations

import json
import uuid

from support.bucket_proxy import BucketProxy, Cut, Stall, moto_bucket
from support.command import cute

from ..model import expect, require
from ..run import Run, operation
from .backups import comparing, copy_of, restore_to_spare


@operation(weight=0.05)
async def back_up_to_a_stalling_bucket(run: Run) -> None:
    """Stall an upload of a backup, and stall and cut a download of its restore."""
    url = f"s3://bucket/{uuid.uuid4()}"
    with moto_bucket() as server:
        async with BucketProxy(server).serving() as proxy:
            proxy.inject("^PUT", run.random.choice([Stall.HEADERS, Stall.BODY, Stall.RESPONSE]), 1)
            variables = proxy.variables | {
                "CUTE_SERVER": ",".join(run.cluster.urls),
                # Few connections keep the server's responses quick on a busy machine.
                "FSSPEC_S3": json.dumps(
                    {"config_kwargs": {"read_timeout": 3, "max_pool_connections": 4}}
                ),
            }
            done = await cute("backup", "create", url, **variables)
            require(done.code == 0, f"cute backup create exited with {done.code}: {done.stderr}")
            proxy.inject("^GET /bucket/.*/checkpoints/", Stall.DOWNLOAD, 1)
            proxy.inject("^GET /bucket/.*/checkpoints/", Cut.CLOSED, 5)  # s3fs makes five attempts
            folder = run.folder / f"step-{len(run.steps)}"
            spare, done = await restore_to_spare(folder, url, **variables)
    require(done.code == 0, f"cute backup restore exited with {done.code}: {done.stderr}")
    expect("failed requests", [fault.hits for fault in proxy.faults], [1, 1, 5])
    async with comparing(run, spare, copy_of(run.model)):
        pass
