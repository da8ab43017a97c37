"""A simulated operating system: processes, threads, clocks, random numbers and TCP.

`install.py` puts it in place of the standard library's system calls, for the rest of the
interpreter's life. asyncio's own event loop and transports then run on it, as does blocking code.
Nothing here may import asyncio or a library: they have to find the replacements in place.
"""
