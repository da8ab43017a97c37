"""Load generation for `cute bench` and the benchmarks in `tests/benchmarks/`.

    case ──> assignments, one per worker process ──> shares ──> outcome

`case` defines and divides the load, `loads` runs it in a worker, and `runner` starts the workers
and aggregates. Workers reach the system under test only through `target.Target`.
"""
