"""A webhook that appends each request to a file, and refuses it while FILE.down exists."""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

LOG = Path(sys.argv[1])


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        is_down = LOG.with_suffix(".down").exists()
        if not is_down:
            self.record(json.loads(body) | {"authorization": self.headers["Authorization"]})
        self.respond(503 if is_down else 200)

    def do_GET(self):
        self.record({"status": "heartbeat"})
        self.respond(200)

    def record(self, message):
        with LOG.open("a") as log:
            log.write(json.dumps(message) + "\n")

    def respond(self, status):
        self.send_response(status)
        self.end_headers()


HTTPServer(("", 8099), Handler).serve_forever()
