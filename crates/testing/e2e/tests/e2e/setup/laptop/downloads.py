"""Serves a release's directory on loopback. The first part of a path names what happens to the tarball."""

import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        _, fault, name = self.path.split("/")
        file = Path(sys.argv[1], name)
        if fault == "missing" or not file.exists():
            self.send_error(404)
            return

        body = file.read_bytes()
        self.send_response(200)
        if fault != "cut-silently":
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()

        if name.endswith(".tar.gz") and fault.startswith("cut"):
            body = body[:100_000]
        if name.endswith(".tar.gz") and fault == "corrupt":
            body = body[:1000] + bytes([body[1000] ^ 1]) + body[1001:]
        self.wfile.write(body)


HTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
