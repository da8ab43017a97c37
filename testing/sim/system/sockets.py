"""The replacements for `socket.socket` and for name look-up."""

from __future__ import annotations

import errno
import os
import select
import socket
import sys
from collections.abc import Sequence
from typing import Any, Final, NoReturn, Self

from .kernel import kernel
from .tcp import LOCALHOST, Address, Endpoint, State, resolve_host

FIRST_DESCRIPTOR: Final = 1 << 24
"""The lowest file descriptor of a simulated socket, above all real descriptors."""

endpoints: Final[dict[int, Endpoint]] = {}
"""Open sockets by descriptor."""
_makefile: Final = socket.socket.makefile
_dup: Final = os.dup
_writev: Final = os.writev


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _descriptor_for(endpoint: Endpoint) -> int:
    descriptor = FIRST_DESCRIPTOR + kernel.number()
    endpoints[descriptor] = endpoint
    endpoint.descriptors += 1
    return descriptor


class Socket:
    """A TCP socket, blocking or not."""

    _descriptor = -1
    _io_refs = 0
    """Count of open files from `makefile`, which keep the socket open."""
    _closed = False

    def __init__(
        self,
        family: int = -1,
        type: int = -1,  # noqa: A002  # the name in `socket`
        proto: int = -1,
        fileno: int | None = None,
    ) -> None:
        if family == socket.AF_INET6:
            raise _error(errno.EAFNOSUPPORT)
        if fileno is not None and fileno not in endpoints:
            kernel.refuse("a real socket is not simulated: connect or listen by host and port")
        self.family = socket.AddressFamily(socket.AF_INET if family == -1 else family)
        self.type = socket.SocketKind(socket.SOCK_STREAM if type == -1 else type & 0xF)
        self.proto = max(proto, 0)
        self._timeout = socket.getdefaulttimeout()
        self._descriptor = fileno or _descriptor_for(Endpoint(kernel.process))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        self._release()

    def __repr__(self) -> str:
        return f"<simulated socket {self._descriptor}>"

    @property
    def _endpoint(self) -> Endpoint:
        try:
            return endpoints[self._descriptor]
        except KeyError:
            raise _error(errno.EBADF) from None

    # ---- settings

    def fileno(self) -> int:
        return self._descriptor

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def gettimeout(self) -> float | None:
        return self._timeout

    def setblocking(self, blocks: bool) -> None:
        self._timeout = None if blocks else 0.0

    def getblocking(self) -> bool:
        return self._timeout != 0

    def set_inheritable(self, inheritable: bool) -> None: ...

    def setsockopt(self, level: int, option: int, value: int | bytes) -> None:
        self._endpoint.options[level, option] = value
        self._endpoint.keep_alive()

    def getsockopt(self, level: int, option: int, size: int = 0) -> int | bytes:
        endpoint = self._endpoint
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            error, endpoint.error = endpoint.error, 0
            return error
        value = endpoint.options.get((level, option), 0)
        if size and isinstance(value, int):  # a structure such as TCP_INFO is all zeros
            return value.to_bytes(4, sys.byteorder, signed=True).ljust(size, b"\0")[:size]
        return value

    def getsockname(self) -> Address:
        return self._endpoint.local

    def getpeername(self) -> Address:
        endpoint = self._endpoint
        if endpoint.state != State.OPEN:
            raise _error(errno.ENOTCONN)
        return endpoint.remote or endpoint.local

    # ---- connections

    def bind(self, address: Address) -> None:
        self._check_is_tcp()
        self._endpoint.bind(address)

    def listen(self, backlog: int = 0) -> None:
        self._endpoint.listen()

    def accept(self) -> tuple[Socket, Address | None]:
        endpoint = self._wait(select.POLLIN).accepted.popleft()
        return Socket(proto=self.proto, fileno=_descriptor_for(endpoint)), endpoint.remote

    def connect(self, address: Address) -> None:
        if (self.family, self.type) == (socket.AF_INET, socket.SOCK_DGRAM):
            # This sends nothing. Flask, for one, does it to find the machine's own address.
            self._endpoint.local = (kernel.process.machine.address, 0)
            return
        self._check_is_tcp()
        endpoint = self._endpoint
        if endpoint.state == State.NEW:
            endpoint.connect(address)
            if self._timeout == 0:
                raise _error(errno.EINPROGRESS)
            self._wait(select.POLLOUT)
        elif endpoint.state != State.BROKEN:
            raise _error(errno.EALREADY if endpoint.state == State.CONNECTING else errno.EISCONN)
        self._raise_pending()

    def connect_ex(self, address: Address) -> int:
        try:
            self.connect(address)
        except OSError as error:
            return error.errno or errno.EAGAIN
        return 0

    def shutdown(self, how: int) -> None:
        endpoint = self._endpoint
        if endpoint.state != State.OPEN:
            raise _error(errno.ENOTCONN)
        if how != socket.SHUT_WR:
            endpoint.has_ended = True
            endpoint.changed.notify()
        if how != socket.SHUT_RD:
            endpoint.shutdown_write()

    def close(self) -> None:
        self._closed = True
        if not self._io_refs:
            self._release()

    def detach(self) -> int:
        descriptor, self._descriptor = self._descriptor, -1
        return descriptor

    def dup(self) -> Socket:
        return Socket(self.family, self.type, self.proto, _descriptor_for(self._endpoint))

    def makefile(self, *args: Any, **options: Any) -> Any:
        return _makefile(self, *args, **options)  # type: ignore[call-overload]

    def _decref_socketios(self) -> None:
        """Note that a file from `makefile` was closed."""
        self._io_refs -= 1
        if self._closed:
            self.close()

    def _release(self) -> None:
        endpoint = endpoints.pop(self.detach(), None)
        if endpoint is not None:
            endpoint.descriptors -= 1
            if not endpoint.descriptors:
                endpoint.close()

    # ---- bytes

    def send(self, data: bytes, flags: int = 0) -> int:
        if self.type == socket.SOCK_DGRAM:
            self.sendto(data)
        self._raise_pending()
        endpoint = self._endpoint
        if not endpoint.is_shut and endpoint.state != State.NEW:
            self._wait(select.POLLOUT)
            self._raise_pending()
        if endpoint.is_shut or endpoint.state != State.OPEN:
            raise _error(errno.EPIPE)
        taken = bytes(memoryview(data).cast("B")[: endpoint.room()]) if len(data) else b""
        if taken:
            endpoint.send(taken)
        return len(taken)

    def sendall(self, data: bytes, flags: int = 0) -> None:
        rest = memoryview(bytes(data))
        while rest:
            rest = rest[self.send(rest) :]  # type: ignore[arg-type]

    def sendmsg(self, buffers: list[bytes]) -> int:
        return self.send(b"".join(buffers))

    def sendto(self, *_: object) -> NoReturn:
        kernel.refuse("UDP is not simulated: turn off what sends it, or use TCP")

    def recv(self, size: int, flags: int = 0) -> bytes:
        if self._endpoint.state == State.NEW:
            raise _error(errno.ENOTCONN)
        endpoint = self._wait(select.POLLIN)
        if not endpoint.received and not endpoint.has_ended:
            self._raise_pending()
        return endpoint.read(size, peeks=bool(flags & socket.MSG_PEEK))

    def recv_into(self, buffer: bytearray, size: int = 0, flags: int = 0) -> int:
        view = memoryview(buffer).cast("B")
        data = self.recv(size or len(view), flags)
        view[: len(data)] = data
        return len(data)

    def _wait(self, event: int) -> Endpoint:
        """Return the endpoint once it has `event`, or raise as the socket's timeout demands."""
        endpoint = self._endpoint
        if endpoint.events(event):
            return endpoint
        if self._timeout == 0:
            raise _error(errno.EAGAIN)
        if not endpoint.changed.wait_for(
            lambda: endpoint.events(event) or endpoint.state == State.CLOSED, self._timeout
        ):
            raise TimeoutError("timed out")
        return self._endpoint

    def _raise_pending(self) -> None:
        endpoint = self._endpoint
        if endpoint.error:
            error, endpoint.error = endpoint.error, 0
            raise _error(error)

    def _check_is_tcp(self) -> None:
        if (self.family, self.type) != (socket.AF_INET, socket.SOCK_STREAM):
            kernel.refuse("UDP and Unix sockets are not simulated: use TCP")


def socketpair(*_: int, **__: int) -> tuple[Socket, Socket]:
    one, other = Socket(socket.AF_UNIX), Socket(socket.AF_UNIX)
    one._endpoint.pair_with(other._endpoint)
    return one, other


def dup(descriptor: int) -> int:
    return _descriptor_for(endpoints[descriptor]) if descriptor in endpoints else _dup(descriptor)


def writev(descriptor: int, buffers: Sequence[bytes]) -> int:
    """Write to a file, or to a simulated socket as a non-blocking one."""
    if descriptor not in endpoints:
        return _writev(descriptor, buffers)
    with Socket(fileno=dup(descriptor)) as duplicate:
        duplicate.setblocking(False)
        return duplicate.send(b"".join(buffers))


def getaddrinfo(
    host: str | bytes | None,
    port: str | bytes | int | None,
    family: int = 0,
    type: int = 0,  # noqa: A002  # the name in `socket`
    proto: int = 0,
    flags: int = 0,
) -> list[tuple[socket.AddressFamily, socket.SocketKind, int, str, Address]]:
    if family == socket.AF_INET6:
        raise socket.gaierror(socket.EAI_FAMILY, "ai_family not supported")
    address = resolve_host(host.decode() if isinstance(host, bytes) else host or "")
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, int(port or 0)))]


def install() -> None:
    vars(socket).update(
        socket=Socket,
        socketpair=socketpair,
        getaddrinfo=getaddrinfo,
        gethostbyname=resolve_host,
        gethostbyname_ex=lambda host: (host, [], [resolve_host(host)]),
        gethostname=lambda: kernel.process.machine.name,
        gethostbyaddr=lambda host: (host, [], [LOCALHOST]),
        getnameinfo=lambda address, flags: (address[0], str(address[1])),
        has_ipv6=False,
    )
    vars(os).update(dup=dup, writev=writev)
