"""HTTP with paths and headers sent exactly as given, and many responses outstanding."""

import http.client
import socket
import ssl
import time
from dataclasses import dataclass
from pathlib import Path

from control_loops.api import TIMEOUT_SECONDS

HOST = "127.0.0.1"
# Servers close idle connections, and a write must not be sent twice.
MAX_IDLE_SECONDS = 10
CLOSED = (http.client.HTTPException, ConnectionError, ssl.SSLEOFError)


@dataclass(frozen=True)
class Response:
    #: 0 if the server closed the connection, as the stock one does when a handler panics.
    code: int
    content: bytes

    @property
    def ok(self) -> bool:
        return 200 <= self.code < 300


class Pool:
    """Kept-alive connections to a port of this machine."""

    def __init__(self, port: int, authority: Path) -> None:
        self._port = port
        self._tls = ssl.create_default_context(cafile=authority)
        self._idle: list[tuple[ssl.SSLSocket, float]] = []

    def take(self) -> ssl.SSLSocket:
        while self._idle:
            connection, last_used = self._idle.pop()
            if time.monotonic() - last_used < MAX_IDLE_SECONDS:
                return connection
            connection.close()

        plain = socket.create_connection((HOST, self._port), TIMEOUT_SECONDS)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self._tls.wrap_socket(plain, server_hostname=HOST)

    def release(self, connection: ssl.SSLSocket, last_used: float) -> None:
        self._idle.append((connection, last_used))


class Exchange:
    """A request that has been sent."""

    def __init__(self, pool: Pool, method: str, url: str, headers: list[tuple[str, str]], body: bytes) -> None:
        self._pool = pool
        self._connection = pool.take()
        self._sent_at = time.monotonic()
        self._reader = http.client.HTTPResponse(self._connection, method=method)
        self._response: Response | None = None

        # In one write, because a server that refuses a request before its body has arrived may close the connection.
        headers = [*headers, ("Host", HOST), ("Content-Length", str(len(body))), ("User-Agent", "generator")]
        lines = [f"{method} {url} HTTP/1.1", *(f"{name}: {value}" for name, value in headers), "", ""]
        self._connection.sendall("\r\n".join(lines).encode() + body)

    def await_start(self) -> None:
        """Waits for the response's head. A stream is left to run, so that many watches share the wait for their timeout."""
        try:
            self._reader.begin()
        except CLOSED as error:
            self._fail(error)
        else:
            if not self._reader.chunked:
                self.finish()

    def finish(self) -> Response:
        if self._response:
            return self._response
        try:
            self._reader.begin()
            self._response = Response(self._reader.status, self._reader.read())
        except CLOSED as error:
            return self._fail(error)

        if self._reader.will_close:
            self._connection.close()
        else:
            self._pool.release(self._connection, self._sent_at)
        return self._response

    def _fail(self, error: Exception) -> Response:
        self._connection.close()
        received = error.partial if isinstance(error, http.client.IncompleteRead) else b""
        self._response = Response(0, received)
        return self._response
