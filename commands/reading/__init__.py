"""The planning and merging of the reads of a stream or topic, for `cute read` and `cute tail`.

position.py      a bound of a read: an offset or a time
pages.py         the types that the steps of a read share
ranges.py        the partitions of a stream, and the offsets to read in each
time_range.py    the selection of records by their timestamps
plan.py          the steps of a read that ends
tail.py          the steps of a read that follows a partition
merge.py         the records of several partitions, ordered by time
merge_budget.py  the memory of such a merge
"""
