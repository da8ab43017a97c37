"""Current values: each key's newest record, whether or not compaction has run.

reading.py         the records in commit order, up to an end at which compaction has hidden none
newest_records.py  each key's newest record among them, in bounded memory
doubts.py          the last retained records that a removed one may have replaced
selection.py       the test of a current record against a command's filters and range
"""
