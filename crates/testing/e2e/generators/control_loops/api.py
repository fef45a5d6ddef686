"""Requests and watches to one API server, from any thread."""

import http.client
import json
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from .kinds import Json

MERGE_PATCH = "application/merge-patch+json"
STRATEGIC_PATCH = "application/strategic-merge-patch+json"
TIMEOUT_SECONDS = 120
WATCH_SECONDS = 100


@dataclass(frozen=True)
class Response:
    code: int
    body: Json

    @property
    def ok(self) -> bool:
        return 200 <= self.code < 300


class ApiError(Exception):
    """A request failed that a scenario depends on."""


class Api:
    """Connects to HOST:PORT with a client certificate."""

    def __init__(self, address: str, authority: Path, certificate: Path, key: Path) -> None:
        self._tls = ssl.create_default_context(cafile=authority)
        self._tls.load_cert_chain(certificate, key)
        self._address = address
        self._thread_state = threading.local()

    def _connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self._address, context=self._tls, timeout=TIMEOUT_SECONDS)

    def _connection(self) -> http.client.HTTPSConnection:
        """This thread's connection. Servers close idle ones, and a write must not be sent twice, so those are replaced."""
        state = self._thread_state
        if not hasattr(state, "connection"):
            state.connection = self._connect()
        elif time.monotonic() - state.last_used > 20:
            state.connection.close()
        state.last_used = time.monotonic()
        connection: http.client.HTTPSConnection = state.connection
        return connection

    def send(self, method: str, path: str, body: Json = None, content_type: str = "application/json") -> Response:
        connection = self._connection()
        data = None if body is None else json.dumps(body).encode()
        connection.request(method, path, data, {"Content-Type": content_type, "User-Agent": "generator"})
        response = connection.getresponse()
        content = response.read()
        is_json = response.headers.get("Content-Type", "").startswith("application/json")
        return Response(response.status, json.loads(content) if is_json else {"message": content.decode()})

    def require(self, method: str, path: str, body: Json = None, content_type: str = "application/json") -> Json:
        response = self.send(method, path, body, content_type)
        if not response.ok:
            raise ApiError(f"{method} {path} failed with {response.code}: {response.body.get('message')}")
        return response.body

    def watch(self, path: str) -> Iterator[tuple[str, Json]]:
        """Yields the type and object of each event, beginning with the objects that exist."""
        listed = self.require("GET", path)
        for item in listed["items"] or []:
            yield "ADDED", item
        version = listed["metadata"]["resourceVersion"]
        while True:
            connection = self._connect()
            query = f"watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&resourceVersion={version}"
            connection.request("GET", f"{path}?{query}")
            for line in connection.getresponse():
                event = json.loads(line)
                # Listing again would hide the intermediate states that the safety checks are about.
                if event.get("type", "ERROR") == "ERROR":
                    raise ApiError(f"the watch of {path} failed: {event}")
                version = event["object"]["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    yield event["type"], event["object"]
            connection.close()


def wait_until(what: str, condition: Callable[[], object], seconds: float = TIMEOUT_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {seconds} s waiting until {what}")
        time.sleep(0.05)
