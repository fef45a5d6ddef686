"""A chart repository on port 8443, with TLS and a password. Arguments: address, directory of charts, directory of certificates."""

import base64
import functools
import http.server
import ssl
import sys


class Handler(http.server.SimpleHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.headers["Authorization"] == "Basic " + base64.b64encode(b"robot:sesame").decode():
            super().do_GET()
        else:
            self.send_error(401)


address, charts, certificates = sys.argv[1:]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(f"{certificates}/server.pem", f"{certificates}/server.key")
server = http.server.ThreadingHTTPServer((address, 8443), functools.partial(Handler, directory=charts))
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
