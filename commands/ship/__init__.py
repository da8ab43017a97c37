"""The library behind `cute ship`: it sends log files to a stream, as an ordinary client.

Lines and their file's position are committed in one transaction, on the condition that the position
is unchanged. After any failure the positions are read again, so nothing in memory has to survive.
"""
