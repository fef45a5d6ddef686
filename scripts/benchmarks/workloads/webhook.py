"""A validating admission webhook on loopback that allows everything and counts its calls."""

import base64
import json
import ssl
import subprocess
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from .cluster import JSON, Object


class Webhook(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ReviewHandler)
        self.reviewed_uids: set[str] = set()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        with tempfile.TemporaryDirectory() as directory:
            command = (
                "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out certificate "
                "-subj /CN=webhook -addext subjectAltName=IP:127.0.0.1"
            )
            subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
            self.certificate = Path(directory, "certificate").read_bytes()
            tls.load_cert_chain(Path(directory, "certificate"), Path(directory, "key"))
        self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def configuration(self, groups: list[str]) -> Object:
        """A ValidatingWebhookConfiguration for the resources of these groups. As is usual, it leaves out their status."""
        client = {"url": f"https://127.0.0.1:{self.server_port}/", "caBundle": base64.b64encode(self.certificate).decode()}
        webhook = {
            "name": "bench.example.test",
            "clientConfig": client,
            "rules": [{"apiGroups": groups, "apiVersions": ["*"], "operations": ["CREATE", "UPDATE"], "resources": ["*"]}],
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "timeoutSeconds": 30,
        }
        return {"metadata": {"name": "bench"}, "webhooks": [webhook]}


class ReviewHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Webhook

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        uid = review.pop("request")["uid"]
        self.server.reviewed_uids.add(uid)
        body = json.dumps({**review, "response": {"uid": uid, "allowed": True}})
        self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Type: {JSON}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
