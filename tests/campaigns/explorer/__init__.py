"""The explorer: it runs real Raft cores one event at a time, and checks each step.

`replication/raft/DESIGN.md` says what it checks. Read the files in this order:

    cluster.py      the events: a message arrives, an fsync ends, a timer fires, a node crashes
    process.py      one run of a node: the real core, driven as the engine drives it
    disk.py         the model of the write-ahead log
    links.py        the model of the connections
    strays.py       messages that arrive twice, or terms later
    rollbacks.py    disks that go back to an earlier state
    checks/         the rules that no step may break; begin with `observer.py`
    settling.py     the end of all faults, after which every member must follow one leader
    schedule.py     a list of events as text, and its replay
    sampling.py     the random choice of the next event
    search.py       many runs, which continue from the rarest situations
    shrinking.py    the removal of events that a failure does not need
    bugs.py         planted bugs, which show that the checks can fail
"""
