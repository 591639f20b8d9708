"""Two kinds of connection: a blocking client that parses replies, and a hostile one that doesn't.
"""

import asyncio
import re
import socket
import struct

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30


def encode(*words):
    words = [it if isinstance(it, bytes) else str(it).encode() for it in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(it), it) for it in words)


def login(user):
    return encode("AUTH", user, f"{user}-password")


class ErrorReply(Exception):
    """The server replied with an error."""


class Client:
    """A blocking connection for requests whose reply is not an array."""

    def __init__(self, port, user, timeout=30):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rb")
        self.request(login(user))

    def request(self, data):
        self.socket.sendall(data)
        line = self.file.readline()
        if not line:
            raise ConnectionError("closed by the server")

        kind, rest = line[:1], line[1:-2]
        if kind == b"-":
            raise ErrorReply(rest.decode("latin1"))
        if kind == b"$":
            return None if int(rest) < 0 else self.file.read(int(rest) + 2)[:-2]
        return rest

    def __call__(self, *words):
        return self.request(encode(*words))

    def info(self, field):
        return self("INFO").decode().split(f"\n{field}:")[1].split()[0]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.file.close()
        self.socket.close()


END_REQUEST, END_REPLY = encode("ECHO", "end-of-replies"), b"end-of-replies\r\n"
ERROR = re.compile(rb"(?:\A|\n)-([A-Z]{3,}[^\r]*)\r")
BATCH_ERROR = re.compile(
    rb"(?:\A|\n)-((?:TRYAGAIN|UNKNOWN|CLUSTERDOWN|LOADING|NOAUTH|ERR not executed|ERR rejected"
    rb"|ERR max number)[^\r]*)\r\n\Z"
)
# All links run in one thread and keep only the edges of what they read, so they share a buffer.
DISCARDED = bytearray(MIB)


class Link:
    """A connection of the hostile user.

    Parsing a reply with a million elements would cost the harness more than it costs the server.
    So each request is followed by an ECHO, and the link only looks for the reply to that.
    """

    def __init__(self, port, is_deaf=False):
        self.port = port
        self.loop = asyncio.get_running_loop()
        self.socket = socket.socket()
        self.socket.setblocking(False)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Closing with a reset avoids TIME_WAIT, which would make the `crowd` attacks run out of
        # ports.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        # Small buffers keep the bytes in the server instead of in the kernel.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 256 * KIB)
        if is_deaf:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * KIB)

    async def open(self):
        await self.loop.sock_connect(self.socket, ("127.0.0.1", self.port))
        if error := await self.call(login("hostile")):
            raise ErrorReply(error)

    async def send(self, data):
        await self.loop.sock_sendall(self.socket, data)

    async def receive(self):
        # A socket that is always readable would otherwise starve the other links and the timers.
        await asyncio.sleep(0)
        count = await self.loop.sock_recv_into(self.socket, DISCARDED)
        if count == 0:
            raise ConnectionError("closed by the server")
        return count

    async def call(self, request):
        """Sends commands. Returns an error among their first or last replies, or None.

        Raises ErrorReply if a whole batch failed. The ECHO may then have failed as well, so the
        link cannot be used again.
        """
        # A large request is not copied only to append the ECHO.
        for part in (request, END_REQUEST) if len(request) > MIB else (request + END_REQUEST,):
            await self.send(part)

        head, tail = b"", b""
        while not tail.endswith(END_REPLY):
            count = await self.receive()
            head = head or bytes(DISCARDED[: min(count, 4 * KIB)])
            tail = (tail + DISCARDED[max(0, count - KIB) : count])[-KIB:]
            if failure := BATCH_ERROR.search(tail):
                raise ErrorReply(failure[1].decode("latin1"))

        error = ERROR.search(head) or ERROR.search(tail)
        return error[1].decode("latin1") if error else None

    async def wait_for_close(self):
        """Polls the state of the connection, since a read would relieve the server."""
        established = b"\x01"
        while self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == established:
            await asyncio.sleep(0.5)
        raise ConnectionError("closed by the server")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.loop.remove_reader(self.socket)
        self.loop.remove_writer(self.socket)
        self.socket.close()
