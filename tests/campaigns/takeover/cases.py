"""The cases of the campaign: their text form, and their choice by seed."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from .owners import OWNERS, START

FATES: Final = {
    "killed": "it is killed, and a second instance takes over",
    "frozen": "it is frozen until a second instance has taken over, and continues",
    "doubled": "a second instance starts while it runs",
    "proxy": "its proxy restarts, and a second instance runs",
    "quiet": "as `frozen`, and both are quiet while short-lived producers come and go",
    "stalled": "one of its connections stalls, and is then slow; there is no second instance",
}
EVENTS: Final = {
    "nothing": "the servers keep running",
    "failover": "the leader is killed, and restarted after the election",
    "transfer": "the leadership moves away and back, so connections stay open",
    "restart": "all servers are killed and restarted",
    "replacement": "all nodes are replaced one by one",
}
DETAILS: Final = {
    "response": "the request reaches the server, and its response is held",
    "early": "the event comes before the second instance starts",
    "expires": "the owner's transaction times out",
    "own-id": "each instance has its own transactional id",
    "new-names": "new-1 replaces n1, and so on, instead of n4",
}


@dataclass(frozen=True)
class Case:
    owner: str
    fate: str
    moment: str
    event: str
    skip: int = 0
    """The number of the moment's requests that pass before one is held."""
    details: frozenset[str] = frozenset()

    def __str__(self) -> str:
        moment = f"{self.moment}+{self.skip}" if self.skip else self.moment
        return ",".join([self.owner, self.fate, moment, self.event, *sorted(self.details)])

    @classmethod
    def parse(cls, text: str) -> Case:
        """Return the case that prints as `text`. Raises ValueError."""
        if text.count(",") < 3:
            raise ValueError(f"expected OWNER,FATE,MOMENT[+SKIP],EVENT[,DETAIL…], got {text!r}")
        owner, fate, place, event, *details = text.split(",")
        moment, _, skip = place.partition("+")
        moments = OWNERS[owner].moments if owner in OWNERS else {}
        choices = [(owner, OWNERS), (fate, FATES), (moment, moments), (event, EVENTS)]
        for word, known in [*choices, *((each, DETAILS) for each in details)]:
            if word not in known:
                raise ValueError(f"expected one of {', '.join(known)}, got {word!r}")
        return cls(owner, fate, moment, event, int(skip or 0), frozenset(details))

    @property
    def pairs(self) -> frozenset[tuple[str, str]]:
        return frozenset(
            itertools.combinations((self.owner, self.fate, self.moment, self.event), 2)
        )


REGRESSIONS: Final = {
    "Kafka Streams counts records again": "streams,frozen,EndTxn,nothing",
    "a renamed librdkafka reads records twice": "librdkafka-renamed,stalled,Metadata,transfer",
    "a replaced producer fences its replacement": "librdkafka,quiet,AddPartitionsToTxn,nothing",
    "two consumers work at a proxy restart": "consumer,proxy,commit,nothing",
    "Kafka Streams ends at a timeout": "streams,stalled,AddOffsetsToTxn,nothing,expires",
}
"""Cases that reproduce former bugs. Those need three or four values to meet, not just a pair."""


def cases_of(seed: int, is_wanted: Callable[[Case], bool]) -> Iterator[Case]:
    """Yield wanted cases until each pair of values has met: first the regressions, then by seed."""
    random = Random(seed)
    combinations = [
        Case(name, *values)
        for name, owner in OWNERS.items()
        for values in itertools.product(FATES, owner.moments, EVENTS)
    ]
    random.shuffle(combinations)
    pairs = {case: case.pairs for case in combinations if is_wanted(case)}
    missing = set().union(*pairs.values())
    for case in filter(is_wanted, map(Case.parse, REGRESSIONS.values())):
        missing -= case.pairs
        yield case
    while missing:
        case = max(pairs, key=lambda each: len(pairs[each] & missing))
        missing -= case.pairs
        yield _with_details(case, random)


def _with_details(case: Case, random: Random) -> Case:
    owner = OWNERS[case.owner]
    applies = {
        "response": True,
        "early": case.event != "nothing" and case.fate != "stalled",
        "expires": owner.is_kafka and case.fate != "killed",
        "own-id": owner.has_transactional_id and case.fate not in ("stalled", "quiet"),
        "new-names": case.event == "replacement",
    }
    details = frozenset(name for name in DETAILS if applies[name] and random.random() < 0.4)
    skip = random.randrange(owner.start_requests if case.moment == START else 2)
    return replace(case, skip=skip, details=details)
