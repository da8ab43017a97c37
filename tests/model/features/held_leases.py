"""A consumer whose connection to the leader closes: it pauses, and continues under its lease."""

from __future__ import annotations

from ..model import rows_of
from ..run import Run, operation
from .groups import ending_in_a_marker


@operation(weight=0.5)
async def consume_through_a_killed_leader(run: Run) -> None:
    source = await ending_in_a_marker(run)
    name = run.model.name_of(source)
    start, found = source.offsets.get("billing", 0), []
    async with run.log.consume(name, group="billing", on_gap="skip") as consumer:
        async for record in consumer:
            if not found:
                leader = await run.leader()
                run.note(leader)
                await run.read_metrics(leader)
                run.kill(leader)
                run.cluster.start(leader)
            found.append(record)
            if record.offset == source.end - 1:
                await consumer.transact()
                break
    await run.leader()
    source.check_kept(f"consumer of {source.name} from {start}", rows_of(found), start)
    source.offsets["billing"] = source.end
