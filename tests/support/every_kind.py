"""A node with every kind of stream that the web UI can show."""

from __future__ import annotations

from typing import Any, Final

from aiokafka import AIOKafkaProducer
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from cute_logger.client import AsyncClient, Record

from .processes import http

LONG: Final = "a-name-as-long-as-it-may-be." * 8 + "x" * 25
"""A stream name of the maximum length, 249 characters."""
GROUPS: Final = 150
"""Number of groups on the stream `indexed`: more than a view shows at once."""
JOBS: Final = [f"mail {number}" for number in range(8)]


async def fill(url: str, token: str) -> str:
    """Create the sample streams with the root token `token`; return a token that reads `jobs*`."""

    async def ask(method: str, path: str, body: Any = None) -> Any:
        headers = {"Authorization": f"Bearer {token}"}
        status, answer, _ = await http(method, f"{url}{path}", json=body, headers=headers)
        assert status < 300, answer
        return answer

    await ask("POST", "/v1/backup", {"name": "a", "url": "/backups", "index": 1, "bytes": 1})
    async with AsyncClient(url, token=token) as log:
        for name, config in {
            "empty": {},
            "compacted": {"cleanup.policy": "compact"},
            "immutable": {"immutable": "true"},
            "trimmed": {"retention.ms": "7d"},
            "indexed": {},
            "large": {"max.message.bytes": "2MiB"},
            "jobs": {},
            "jobs.dead": {},
            LONG: {},
        }.items():
            await log.create_stream(name, config)
        await log.produce("compacted", [Record("one", key="a"), Record("two", key="b")])
        await log.produce("compacted", [Record(None, key="a")])
        await log.produce("immutable", "for ever")
        await log.produce("trimmed", ["gone", "there"])
        await log.trim("trimmed", 1)
        await log.produce("indexed", [f'{{"user": "u{n}", "n": {n}}}' for n in range(20)])
        await log.create_index("indexed", "by-user", "value:/user")
        await log.create_index("indexed", "by-key", "key", kind="bloom")
        await log.produce("large", ["x" * (1 << 20), '{"a": [' + "1234567," * 120_000 + "1]}"])
        await log.produce("large", bytes(range(256)) * 4096, key=bytes(range(200)))
        await log.produce(LONG, Record("a", key="k" * 5000, headers={"h" * 300: "v" * 3000}))
        await log.commit_offset(LONG, LONG, 0)
        await log.produce("jobs", [Record(text, headers={"to": "ann"}) for text in JOBS])
        reader = await log.create_token("reader", "read", streams=["jobs*"], groups=["*"])
        for number in range(GROUPS):
            await log.commit_offset(f"group-{number}", "indexed", number % 20)
    place = "/v1/groups/mailers/streams/jobs/jobs"
    asked = {"take": 4, "member": "worker-1", "attempts": 1, "dead_letters": "jobs.dead"}
    taken = await ask("POST", place, asked)
    failed = {"lease": taken["lease"], "offsets": [0, 1], "error": "no such address"}
    await ask("POST", place, asked | {"take": 0, "failed": [failed]})
    await _kafka(url.removeprefix("http://"), token)
    return reader


async def _kafka(address: str, token: str) -> None:
    """Create a topic of three partitions, with the kinds of headers that Kafka clients send."""
    access = {
        "bootstrap_servers": address,
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": "PLAIN",
        "sasl_plain_username": "any",
        "sasl_plain_password": token,
    }
    admin = AIOKafkaAdminClient(**access)
    await admin.start()
    await admin.create_topics([NewTopic("topic", 3, 1)])
    await admin.close()
    headers = [("bytes", b"\xff\x00"), ("null", None), ("twice", b"1"), ("twice", b"2")]
    async with AIOKafkaProducer(**access) as producer:
        for partition in range(3):
            await producer.send_and_wait("topic", b"value", b"key", partition, headers=headers)
