"""A group that switches between a pattern and a stream's name repeats no record, and skips none."""

from __future__ import annotations

from contextlib import suppress

from cute_logger.client import InvalidRequest

from ..model import Content, Difference, expect
from ..run import Run, operation

GROUP = "switching"


@operation(weight=0.5)
async def switch_position(run: Run) -> None:
    name = f"switched-{len(run.model.history)}"
    await run.create(name, {})
    partition = run.model.partitions[-1]
    old, new = run.random.sample([name, f"@{name}", f"@{name},{name}-other"], 2)
    run.note(f"{old} to {new}")

    async def process(position: str) -> list[bytes]:
        consume = run.log.consume_log if position.startswith("@") else run.log.consume
        options = {"group": GROUP, "until_empty": True, "after": run.log.session_token}
        async with consume(position.removeprefix("@"), **options) as records:
            return [record.value async for record in records]

    await run.append(partition, [Content(b"key", b"before")])
    expect("records before the switch", await process(old), [b"before"])
    for position, value in (new, b"after"), (old, b"back"):
        await run.append(partition, [Content(b"key", value)])
        with suppress(InvalidRequest):
            raise Difference(f"{GROUP} got {await process(position)} under {position}")
        await run.cute("group", "commit", GROUP, position, "--continue")
        expect("records after the switch", await process(position), [value])
        positions = (await run.log.group(GROUP, consistency="linearizable")).streams
        expect("positions after the switch", [each.stream for each in positions], [position])
    await run.log.delete_group(GROUP)
