"""The one order: the records of many streams, in the order in which they were committed.

No file holds it. Every batch has its place, the Raft index of its entry and its number in there,
and a read merges the streams by that. So every node that has applied an entry gives the same order
up to it, however it came by its files.
"""
