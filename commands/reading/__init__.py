"""The translation of the bounds of `cute read` and `cute tail` into the client's reads.

position.py      a bound of a read: an offset or a time
pages.py         the types that the steps of a read share
last_records.py  the search for the last records that match
time_range.py    the selection of records by their timestamps
plan.py          the steps of a read that ends
follow.py        the steps of a read that follows a stream or topic
"""
