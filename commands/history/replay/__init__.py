"""Replay: reading trimmed records from a location, as if the nodes still had them.

client.py        the clients, which select `HistoryPages` as their source of pages
stream_pages.py  the pages of one stream
log_reader.py    one reader's pages of the global order
merge.py         trimmed records and a page from the nodes, in that order
inherited.py     the trimmed records of a restored stream, of which the nodes report no gap
restored.py      the records of a deleted stream that `restore-stream` has appended again
copies.py        the copy that belongs to each stream
partition.py     a partition's trimmed records, and the holes between them
chain.py         the commits that belong to a partition as it is now
files.py         one commit's files, downloaded, and their rows by offset
prefetch.py      requests to the location ahead of the reader
scratch.py       the folder of the downloaded files

Nothing here writes to the location or the cluster.
"""
