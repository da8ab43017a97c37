"""A program that prints the behaviour of sockets, asyncio and threads, both real and simulated."""

from __future__ import annotations

import asyncio
import contextvars
import errno
import os
import queue
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

HOST = "127.0.0.1"
Pair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def connection() -> AsyncIterator[tuple[Pair, Pair]]:
    accepted: asyncio.Queue[Pair] = asyncio.Queue()
    server = await asyncio.start_server(lambda *pair: accepted.put_nowait(pair), HOST, 0)
    client = await asyncio.open_connection(*server.sockets[0].getsockname())
    served = await accepted.get()
    try:
        yield client, served
    finally:
        for _, writer in (client, served):
            writer.close()
        server.close()


async def failure_of(work: Awaitable[object]) -> str:
    try:
        return f"returns {await work!r}"
    except OSError as error:
        return type(error).__name__


async def bytes_keep_their_order() -> object:
    async with connection() as ((_, writer), (reader, _)):
        pieces = [bytes([number]) * (number * 97 + 1) for number in range(200)]
        for piece in pieces:
            writer.write(piece)
        writer.close()
        return await reader.read() == b"".join(pieces)


async def writev_sends_on_a_socket() -> object:
    async with connection() as ((_, writer), (reader, _)):
        sent = os.writev(writer.get_extra_info("socket").fileno(), [b"one", b"", b"two"])
        writer.close()
        return sent, await reader.read()


async def both_ends_know_their_addresses() -> object:
    async with connection() as ((_, client), (_, server)):
        return [
            client.get_extra_info(one) == server.get_extra_info(other)
            for one, other in (("sockname", "peername"), ("peername", "sockname"))
        ]


async def a_half_closed_connection_answers() -> object:
    async with connection() as ((answers, client), (requests, server)):
        client.write(b"question")
        client.write_eof()
        server.write(await requests.read() + b"?")
        server.close()
        return await answers.read()


async def a_writer_waits_for_its_reader() -> object:
    async with connection() as ((_, writer), (reader, _)):
        size = 16 << 20
        writer.write(bytes(size))
        draining = asyncio.ensure_future(writer.drain())
        await asyncio.sleep(0.1)
        waited = not draining.done(), writer.transport.get_write_buffer_size() > 0
        received = len(await reader.readexactly(size))
        await draining
        return waited, received, writer.transport.get_write_buffer_size()


async def a_reset_raises() -> object:
    async with connection() as ((reader, _), (_, server)):
        linger = struct.pack("ii", 1, 0)
        server.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        server.transport.abort()
        return await failure_of(reader.read())


async def closing_with_unread_bytes_resets() -> object:
    async with connection() as ((reader, client), (_, server)):
        server.transport.pause_reading()  # type: ignore[attr-defined]
        client.write(b"never read")
        readable = server.get_extra_info("socket")
        while not select.select([readable], [], [], 0)[0]:  # no event says it
            await asyncio.sleep(0.01)
        server.close()
        return await failure_of(reader.read())


async def writing_to_a_closed_end_fails() -> object:
    async with connection() as ((reader, client), (_, server)):
        server.close()
        end = await reader.read()
        try:
            while True:
                client.write(b"anybody?")
                await client.drain()
                await asyncio.sleep(0.01)
        except ConnectionError:
            return end, "fails"


async def a_closed_server_refuses_and_frees_its_port() -> object:
    server = await asyncio.start_server(print, HOST, 0)
    address = server.sockets[0].getsockname()
    try:
        await asyncio.start_server(print, *address)
    except OSError as error:
        taken = errno.errorcode[error.errno or 0]
    server.close()
    refusal = await failure_of(asyncio.open_connection(*address))
    (await asyncio.start_server(print, *address)).close()
    return taken, refusal


async def names_are_looked_up() -> object:
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo("localhost", 80, family=socket.AF_INET, type=socket.SOCK_STREAM)
    return found[0]


async def callbacks_and_timers_keep_their_order() -> object:
    loop, seen = asyncio.get_running_loop(), list[str]()
    now = loop.time()
    loop.call_at(now + 0.02, seen.append, "later")
    loop.call_at(now + 0.01, seen.append, "sooner")
    loop.call_at(now + 0.01, seen.append, "cancelled").cancel()
    loop.call_soon(seen.append, "at once")
    await asyncio.sleep(0.05)
    return seen, loop.time() - now >= 0.049


async def an_executor_blocks_beside_the_loop() -> object:
    variable, released = contextvars.ContextVar[str]("variable"), threading.Event()
    variable.set("copied")

    def block() -> tuple[bool, str, bool]:
        return released.wait(), variable.get(), threading.current_thread() is main

    main, blocked = threading.current_thread(), asyncio.ensure_future(asyncio.to_thread(block))
    await asyncio.sleep(0.01)
    was_done = blocked.done()
    released.set()
    return was_done, await blocked


def blocking_sockets_time_out() -> object:
    with (
        socket.create_server((HOST, 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        client.settimeout(0.01)
        try:
            return client.recv(1)
        except TimeoutError as error:
            return str(error)


def blocking_http_is_served_by_a_thread() -> object:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(self.path.encode())

    with HTTPServer((HOST, 0), Handler) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        client = HTTPConnection(HOST, server.server_port)
        client.request("GET", "/echo")
        body = client.getresponse().read()
        thread.join()
        return body, thread.is_alive()


def threads_share_locks_and_queues() -> object:
    lock, local, results = threading.Lock(), threading.local(), queue.SimpleQueue[int]()
    total = 0

    def add(number: int) -> None:
        nonlocal total
        local.number = number
        with lock:
            before = total
            time.sleep(0.001)
            total = before + local.number
        results.put(number)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(10)))
    with lock:
        is_taken_twice = lock.acquire(timeout=0.01)
    return total, sorted(results.get() for _ in range(10)), vars(local), is_taken_twice


CASES: list[Callable[[], object]] = [
    bytes_keep_their_order,
    writev_sends_on_a_socket,
    both_ends_know_their_addresses,
    a_half_closed_connection_answers,
    a_writer_waits_for_its_reader,
    a_reset_raises,
    closing_with_unread_bytes_resets,
    writing_to_a_closed_end_fails,
    a_closed_server_refuses_and_frees_its_port,
    names_are_looked_up,
    callbacks_and_timers_keep_their_order,
    an_executor_blocks_beside_the_loop,
    blocking_sockets_time_out,
    blocking_http_is_served_by_a_thread,
    threads_share_locks_and_queues,
]

if __name__ == "__main__":
    for case in CASES:
        result = case()
        if asyncio.iscoroutine(result):
            result = asyncio.run(result)
        sys.stdout.write(f"{case.__name__}: {result}\n")
