"""The bounds of `cute read` on a topic."""

from __future__ import annotations

from ..model import Content, expect
from ..run import Run, operation
from .exports import _printed
from .streams import delete


@operation(weight=0.5)
async def read_last_records_of_a_topic(run: Run) -> None:
    """Append to random partitions, and print a range that is counted from the topic's end."""
    topic, random = f"last-{len(run.model.history)}", run.random
    await run.create(topic, {}, partitions=3)
    appended: list[tuple[bytes, bytes]] = []
    for partition in random.choices(run.model.topic(topic), k=6):
        batch = [(random.choice([b"a", b"b"]), b"%d" % (len(appended) + n)) for n in range(3)]
        await run.append(partition, [Content(*each) for each in batch])
        appended += batch
    start, stop, key = -random.randint(4, 20), -random.randint(1, 3), random.choice([None, "a"])
    words = ["read", topic, f"--from={start}", f"--to={stop}", *([f"--key={key}"] if key else [])]
    values = [value for own, value in appended if key in (None, own.decode())]
    printed = await _printed(",".join(run.cluster.urls), *words)
    expect(f"the lines of {words}", printed.split(), values[start:stop])
    await delete(run, topic)
