"""Serves the HTTP probes and hooks of all pods, at /NODE/POD/CONTAINER/PURPOSE."""

import threading
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from .record import PROBES, PodRecord

PORT = 8080


class Server(ThreadingHTTPServer):
    request_queue_size = 256


def serve(records_by_node: Mapping[str, Mapping[str, PodRecord]]) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            _, node, pod, container, purpose = self.path.split("/")
            record = records_by_node[node][pod]
            newest = record.newest(container)
            assert newest is not None, f"{self.path} was requested before the container was created"
            headers = {name.lower(): value for name, value in self.headers.items()}
            # The rest is the kubelet's version.
            headers["user-agent"] = headers.get("user-agent", "").partition("/")[0]
            if purpose in PROBES:
                succeeds = record.probe(purpose, newest[1], {"headers": headers})
            else:
                with record.call(purpose, newest[1], {"headers": headers}) as call:
                    succeeds = not call.failed
            self.send_response(200 if succeeds else 500)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            """The record has the requests."""

    threading.Thread(target=Server(("", PORT), Handler).serve_forever, daemon=True).start()
