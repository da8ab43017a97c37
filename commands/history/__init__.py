"""History: copies of streams as Parquet files, made by an ordinary client.

catalog.py     the commits at a location, which make each record appear exactly once
parquet.py     records as Parquet files, and back
continuity.py  the check for an unmounted or outdated location
cluster.py     the requests by which a stream is matched with its copy
source.py      one partition in the cluster, and its comparison with the files
copying.py     where a copy resumes, and the copy itself
trimming.py    which copied records the nodes may drop
inventory.py   ranges, gaps and damage at a location
expiring.py    the removal of old files
selection.py   the files for an import
"""
