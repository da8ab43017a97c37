"""The names of former benchmarks, which still lead to their successors."""

from __future__ import annotations

_MATRIX = "figures --matrix 1 --peers= --only cases,failover"

ALIASES = {
    "bench": _MATRIX,
    "builds": f"{_MATRIX} --rounds 1 --failovers 1",
    "growth": "figures --matrix 1 --peers= --only cases",
    "peers": "figures --only cases",
    "indexes": "aggregates",
    "event-stores": "conditions",
    "many": "paths --only writer",
    "small": "paths --only 'one writer'",
    "tls": "paths --only 'one writer,KB batches'",
    "kafka-cpu": "paths --only Kafka --rounds 1",
    "kafka-speed": "paths --only 'Kafka,KB batches'",
}
"""The load and options that run in each one's place."""

ARGUMENTS = {
    "builds": "against",
    "copies": "against",
    "kafka-cpu": "against",
    "kafka-speed": "unused",
}
"""The names that accept a path as their argument, and the option that receives it."""

DESCRIBED = ("profile", "counts", "neighbour")
"""The names whose successor is the README's section at `DESCRIPTION`."""
DESCRIPTION = "tests/benchmarks/README.md#finding-where-the-time-goes"
