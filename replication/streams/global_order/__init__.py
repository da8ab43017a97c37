"""The global order: the records of many streams, in the order in which they were committed.

No file stores it. Every batch has a position (`GlobalPosition`): the Raft index of its entry and
its number within that entry. A read merges the streams by position. So every node that has applied
an entry returns the same order up to it, however it obtained its files.
"""
