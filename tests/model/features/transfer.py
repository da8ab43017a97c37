"""`cute export` and `cute import`."""

from __future__ import annotations

import csv
import io
import json
import signal
from zlib import crc32

from support.command import cute, cute_here, start_cute
from support.waiting import until

from ..compare import View, reader
from ..contents import stamped
from ..model import Content, each_to, expect, require
from ..run import Run, operation
from .appends import json_of
from .reads import row_from
from .stream_restores import check_key_order

TITLES = (
    [["Orders"]],
    [["Orders", "", "", ""], ["", "", "", ""]],
    [["Orders"], ["Exported on 2026-01-31"], []],
    [["Orders,\nall shops", "", "", ""]],
)
"""Rows that spreadsheets and reports put above a header."""
CELLS = ("pear", "two, three; four", 'a "fig"', "two\nlines", "Zoë 🍐", "7")


@operation()
async def import_lines(run: Run) -> None:
    partition = await run.partition()
    contents = [stamped(run.random, content) for content in run.some(partition)]
    lines = "".join(json.dumps(json_of(content)) + "\n" for content in contents)
    await run.cute("import", partition.name, stdin=lines.encode())
    run.model.write(each_to(partition, contents))


@operation()
async def import_kcat_dump(run: Run) -> None:
    def text(data: bytes | str | None) -> str | None:
        return data.decode(errors="surrogateescape") if isinstance(data, bytes) else data

    partition = await run.partition()
    contents = [stamped(run.random, content) for content in run.some(partition)]
    messages = (
        {
            "topic": "old",
            "partition": int(partition.name.partition("@")[2] or 0),
            "offset": offset,
            "ts": content.timestamp,
            "headers": [text(item) for pair in content.pairs for item in pair],
            "key": text(content.key),
            "payload": text(content.value),
        }
        for offset, content in enumerate(contents, run.random.getrandbits(48))
    )
    dump = "".join(json.dumps(message, ensure_ascii=False) + "\n" for message in messages)
    # A compacted topic would move the keys to their partitions, or refuse them.
    target = partition.name if partition.compacts else partition.topic
    await run.cute("import", target, stdin=dump.encode(errors="surrogateescape"))
    run.model.write(each_to(partition, contents))


@operation(weight=0.5)
async def import_routed(run: Run) -> None:
    """Import lines that name no partition: half of them, and then all."""
    topic = f"routed-import-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384, "partitioner": "crc32"}, partitions=3)
    partitions = run.model.topic(topic)
    contents = [
        stamped(run.random, content)._replace(key=b"c%d" % run.random.randrange(9))
        for content in run.some(partitions[0])
    ]
    lines = [json.dumps(json_of(content)).encode() + b"\n" for content in contents]
    half = len(lines) // 2
    for start, stop in (0, half), (half, len(lines)):
        await run.cute("import", topic, stdin=b"".join(lines[:stop]))
        run.model.write((partitions[crc32(each.key) % 3], each) for each in contents[start:stop])


@operation(weight=0.5)
async def import_by_key(run: Run) -> None:
    """Fill a new topic by librdkafka's hash. A second import must add nothing."""
    topic = f"keyed-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384}, partitions=3)
    partitions = run.model.topic(topic)
    contents = [
        stamped(run.random, content)._replace(key=b"c%d" % run.random.randrange(9))
        for content in run.some(partitions[0])
    ]
    lines = "".join(json.dumps(json_of(content)) + "\n" for content in contents).encode()
    words = "import", topic, "--by-key", "--partitioner=crc32"
    await run.cute(*words, stdin=lines)
    run.model.write((partitions[crc32(content.key) % 3], content) for content in contents)
    again = await cute(*words, "--server", run.cluster.url(run.node()), stdin=lines)
    require("expected an empty stream" in again.stderr, f"second import: {again.stderr}")
    expect("exit code of the second import", again.code, 1)


@operation(weight=0.5)
async def import_into_a_changed_table(run: Run) -> None:
    """Repeat an import whose key has changed since. Only --again may set it, and only once."""
    name = f"table-{len(run.model.history)}"
    await run.create(name, {"cleanup.policy": "compact", "segment.bytes": 16_384})
    (partition,) = run.model.topic(name)
    good, bad = (stamped(run.random, Content(b"pear", price, ())) for price in (b"3", b"300"))
    line = json.dumps(json_of(good)).encode()
    await run.cute("import", name, stdin=line)
    run.model.write(each_to(partition, [good]))
    await run.append(partition, [bad])
    repeated = await cute("import", name, "--server", ",".join(run.cluster.urls), stdin=line)
    require(repeated.code == 1 and "--again" in repeated.stderr, f"repeated: {repeated.stderr}")
    for _ in range(2):
        await run.cute("import", name, "--again", stdin=line)
    run.model.write(each_to(partition, [good]))


@operation(weight=0.5)
async def copy_topic(run: Run) -> None:
    """Export and import a topic whose keys move between its partitions."""
    topic = f"moving-{len(run.model.history)}"
    copy = f"{topic}.copy"
    for name in topic, copy:
        await run.create(name, {"segment.bytes": 16_384}, partitions=3)
    sources = run.model.topic(topic)
    for partition in run.random.choices(sources, k=6):
        keys = (b"c%d" % run.random.randrange(3) for _ in range(3))
        await run.append(partition, [Content(key, b"%d" % partition.end) for key in keys])
    await run.cute("import", copy, stdin=await run.cute("export", topic))
    run.model.write(
        (new, Content(*entry.row[1:]))
        for source, new in zip(sources, run.model.topic(copy), strict=True)
        for entry in source.entries
    )
    await check_key_order(run, copy, sources)


@operation()
async def produce_with_key(run: Run) -> None:
    partition = await run.partition()
    key = run.random.choice(["c1", "ü 😀"])
    contents = []
    for _ in range(run.random.choice([1, 3, 25])):
        content = stamped(run.random, Content(key.encode(), b"", ()))
        contents.append(content._replace(value=b'{"at": %d}' % content.timestamp))
    lines = b"\n".join(content.value for content in contents)
    await run.cute("produce", partition.name, "--key", key, "--time-field=at", stdin=lines)
    run.model.write(each_to(partition, contents))


@operation(weight=0.5)
async def resume_produce(run: Run) -> None:
    """Stop `cute produce` on a topic with SIGTERM, and resume it where it says."""
    topic = f"resumed-{len(run.model.history)}"
    await run.create(topic, {"segment.bytes": 16_384, "partitioner": "crc32"}, partitions=3)
    partitions = run.model.topic(topic)
    contents, lines = [], []
    for number in range(30):
        content = stamped(run.random, Content(b"c%d" % (number % 7), b"", ()))
        value = b'{"customer": "%b", "at": %d}' % (content.key, content.timestamp)
        contents.append(content._replace(value=value))
        lines.append(value + b"\n")
    words = "produce", topic, "--key-field=customer", "--time-field=at", "--json"
    process = await start_cute(*words, "--server", ",".join(run.cluster.urls))
    process.stdin.write(b"".join(lines[: run.random.randrange(1, 30)]))
    first = partitions[crc32(contents[0].key) % 3]

    async def has_begun() -> bool:
        return bool((await run.log.read_page(first.name, 0)).records)

    await until(has_begun)
    process.send_signal(signal.SIGTERM)
    await process.wait()
    stdout, _ = await process.communicate()
    await run.cute(*words, "--resume", json.loads(stdout)["resume"], stdin=b"".join(lines))
    run.model.write((partitions[crc32(content.key) % 3], content) for content in contents)


@operation()
async def import_titled_csv(run: Run) -> None:
    """Load a CSV file with a title: each row below the header is a record, and nothing else is."""
    partition, random = await run.partition(), run.random
    command, separator = random.choice(["import", "produce"]), random.choice(",;\t|")
    title, header = random.choice(TITLES), ["key", "value", "timestamp", "shop"]
    run.note(f"{command}, {title} with {separator!r}")
    shop = f"shop {len(run.steps)}"  # an equal file would count as a resumed import
    rows, contents = [], []
    for number in range(random.choice([1, 3, 25])):
        key, value = f"c{number % 4}", random.choice(CELLS)
        content = stamped(random, Content(key.encode(), value.encode(), (("shop", shop),)))
        rows.append([key, value, str(content.timestamp), shop])
        if command == "produce":
            whole = json.dumps(dict(zip(header, rows[-1], strict=True)), ensure_ascii=False)
            content = content._replace(value=whole.encode(), pairs=())
        contents.append(content)
    text = io.StringIO()
    csv.writer(text, delimiter=separator).writerows([*title, header, *rows])
    fields = ("--key-field=key", "--time-field=timestamp") if command == "produce" else ()
    words = (command, partition.name, "--rows", *fields, "--server", ",".join(run.cluster.urls))
    done = await cute(*words, stdin=text.getvalue().encode())
    require(done.code == 0, f"cute {words} exited with {done.code}: {done.stderr}")
    run.model.write(each_to(partition, contents))
    require("as a title" in done.stderr, f"no note of the title: {done.stderr}")
    page = await run.log.read_page(partition.name, partition.end, consistency="linearizable")
    expect(f"end of {partition.name}", page.high_watermark, partition.end)


@reader
async def export(view: View) -> None:
    """Check `cute export` against the model, not the view: it may read from another node."""
    for topic in dict.fromkeys(partition.topic for partition in view.kept):
        done = await cute_here("export", topic, "--skip-gaps", "--server", view.url)
        require(done.code == 0, f"export of {topic}: {done.stderr}")
        lines = [json.loads(line) for line in done.stdout.split(b"\n") if line]
        for partition in view.run.model.topic(topic):
            own = (line for line in lines if line.get("stream", topic) == partition.stored)
            partition.check_kept(f"export of {partition.name}", [row_from(line) for line in own])
        entries = {each.stored: each.entries for each in view.run.model.topic(topic)}
        writes = [entries[line.get("stream", topic)][line["offset"]].write for line in lines]
        expect(f"export of {topic}: order of writes", writes, sorted(writes))
