"""Concurrent clients of the API server on 127.0.0.1:6443. They print one JSON line for each operation on a ConfigMap.

Arguments: the client certificate, the number of clients, the timeout in seconds, and optionally `stale`, which plants
a bug: lists then read an old revision. When standard input closes, each client reads all its keys once more and exits.
"""

import http.client
import json
import random
import ssl
import sys
import threading
import time

MAPS = "/api/v1/namespaces/default/configmaps"
PAUSE_SECONDS = 0.04
MAX_SECONDS = 4 * 3600
# The server's own statement that a write had no effect.
NOT_WRITTEN = "cannot be reached or has no quorum"

certificate, clients, timeout, *planted = sys.argv[1:]
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
tls.load_cert_chain(certificate)
stopping, printing = threading.Event(), threading.Lock()


class Client:
    def __init__(self):
        self.connection = None
        # The last seen value and resourceVersion of each key.
        self.seen = {}
        self.keys = set()
        self.first_revision = None

    def send(self, method, path, body=None):
        """Returns the result and the response's object."""
        try:
            if not self.connection:
                connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=tls, timeout=float(timeout))
                connection.connect()
                self.connection = connection
        except OSError:
            return "failed", None
        media = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            self.connection.request(method, MAPS + path, body and json.dumps(body), {"Content-Type": media})
            response = self.connection.getresponse()
            found = json.loads(response.read())
        except (OSError, http.client.HTTPException):
            self.connection.close()
            self.connection = None
            return "unknown", None
        if NOT_WRITTEN in found.get("message", ""):
            return "failed", None
        return {200: "ok", 201: "ok", 404: "absent", 409: "conflict", 429: "failed"}.get(response.status, "unknown"), found

    def list(self, key):
        old = f"&resourceVersionMatch=Exact&resourceVersion={self.first_revision}" if planted and self.first_revision else ""
        result, found = self.send("GET", f"?fieldSelector=metadata.name%3D{key}{old}")
        if result != "ok":
            return "failed", None
        self.first_revision = self.first_revision or found["metadata"]["resourceVersion"]
        return ("ok", found["items"][0]) if found["items"] else ("absent", None)

    def operate(self, verb, key):
        self.keys.add(key)
        value = random.getrandbits(48)
        expected, revision = self.seen.get(key, (None, None))
        verb = "create" if verb == "update" and not revision else verb
        body = {"metadata": {"name": key}, "data": {"value": str(value)}}
        called = time.monotonic_ns()
        if verb == "list":
            result, found = self.list(key)
        elif verb == "create":
            result, found = self.send("POST", "", body)
        elif verb == "update":
            body["metadata"]["resourceVersion"] = revision
            result, found = self.send("PUT", f"/{key}", body)
        else:
            result, found = self.send(verb.upper(), f"/{key}", body if verb == "patch" else None)
        returned = time.monotonic_ns()
        if result == "ok" and verb != "delete":
            self.seen[key] = (int(found["data"]["value"]), found["metadata"]["resourceVersion"])
            value = self.seen[key][0] if verb in ("get", "list") else value
        record = {"key": key, "verb": verb, "value": value, "expected": expected, "result": result}
        with printing:
            print(json.dumps(record | {"called": called, "returned": returned}), flush=True)
        return result

    def run(self):
        end, count = time.monotonic() + MAX_SECONDS, 0
        while not stopping.wait(PAUSE_SECONDS) and time.monotonic() < end:
            count += 1
            if count % 20 == 0:
                # Nothing overwrites this key, so its loss cannot be masked.
                self.operate("create", f"once-{random.getrandbits(48)}")
            # All clients contend for two keys. They move on each second, which keeps the checker's search small.
            key = f"shared-{int(time.monotonic()) - random.randrange(2)}"
            self.operate(random.choice(["get", "list", "create", "update", "update", "patch", "delete"]), key)
        end = time.monotonic() + 120
        for key in sorted(self.keys):
            while self.operate("get", key) not in ("ok", "absent"):
                if time.monotonic() > end:
                    raise TimeoutError(f"cannot read {key}")
                time.sleep(PAUSE_SECONDS)
        finished.append(self)


finished = []
threads = [threading.Thread(target=Client().run) for _ in range(int(clients))]
for thread in threads:
    thread.start()
sys.stdin.read()
stopping.set()
for thread in threads:
    thread.join()
sys.exit(len(finished) != len(threads))
