"""A fault of the audit stream's writer."""

import pytest

from cute_logger.node.requests.admission.audit import Audit


def lose_separate_records(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write only the records that share an action's entry, as if each leader then crashed."""

    async def lose(*_: object) -> None:
        pass

    monkeypatch.setattr(Audit, "_write", lose)
