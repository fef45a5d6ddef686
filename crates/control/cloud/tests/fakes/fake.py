"""What the fake clouds share: tokens, operations, injected faults, and the loop that serves tests/it/fake.rs.

A fake opens no socket. It reads {"call": METHOD, "arguments": [...]} from each line of its input, and writes the result
and the violations that the checker has found.
"""

import itertools
import json
import sys
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from checker import Checker

# Short pages, so that every list is paged.
PAGE_SIZE = 2
# An operation that is not polled ends after this many further requests.
OPERATION_REQUESTS = 12


@dataclass
class Request:
    method: str
    path: str
    query: dict
    headers: dict
    body: dict | None


class Refused(Exception):
    """An error response: its status, code and message."""


def merge(target, patch):
    """Applies a JSON merge patch."""
    for key, value in patch.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict):
            merge(target.setdefault(key, {}), value)
        else:
            target[key] = value


class Fake:
    """A subclass provides `handle`, `identify`, `error`, `store`, `REFUSALS` and `IGNORE_CASE`."""

    def __init__(self, description, link_host):
        self.checker = Checker(Path(description), self.IGNORE_CASE)
        # Links in responses name another server, which must never get a request.
        self.link_host = link_host
        self.numbers = itertools.count(4)
        self.tokens, self.grants, self.log = set(), [], []
        self.injected, self.interference, self.operation_failure = [], None, None
        # By name: the number of the request at which it ends, and the function that ends it.
        self.running = {}

    def http(self, method, url, headers, text):
        url = urlsplit(url)
        request = Request(method, unquote(url.path), dict(parse_qsl(url.query)), headers, None)
        if headers.get("content-type") == "application/json":
            request.body = json.loads(text)
        elif text:
            request.body = dict(parse_qsl(text, strict_parsing=True))
        try:
            status, headers, body = self.identify(request) or self.serve(request)
        except Refused as refusal:
            status, headers, body = refusal.args[0], {}, self.error(*refusal.args)
        return [status, headers, body if isinstance(body, str) else json.dumps(body) if body is not None else ""]

    def serve(self, request):
        line = f"{request.method} {request.path}"
        self.log.append(line)
        self.end_operations(lambda name, end: end <= len(self.log))
        if request.headers.get("authorization", "").removeprefix("Bearer ") not in self.tokens:
            raise Refused(*self.REFUSALS["Credentials"])
        for entry in self.injected:
            if entry[0] in line:
                self.injected.remove(entry)
                return entry[1:]
        if self.interference and request.method == self.interference[0]:
            (_, *change), self.interference = self.interference, None
            self.store(*change)
        return self.handle(request)

    def checked(self, request, handler):
        """Runs a handler between the checks of its request and its response."""
        operation = self.checker.request(request)
        if not operation:
            raise Refused(400, "BadRequest", "no such operation")
        status, headers, body = handler(request)
        self.checker.response(operation, status, body)
        return status, headers, body

    def issue(self, grant):
        token = f"token-{next(self.numbers)}"
        self.tokens.add(token)
        self.grants.append(grant)
        return token

    def begin_operation(self, end):
        """`end` gets the failure that a test has planted, or None."""
        name, failure, self.operation_failure = f"operation-{next(self.numbers)}", self.operation_failure, None
        self.running[name] = (len(self.log) + OPERATION_REQUESTS, lambda: end(failure))
        return name

    def end_operations(self, which=lambda name, end: True):
        for name, (end, finish) in list(self.running.items()):
            if which(name, end):
                del self.running[name]
                finish()

    # The rest is called by tests.

    def refusal(self, kind):
        return [self.REFUSALS[kind][0], {}, json.dumps(self.error(*self.REFUSALS[kind]))]

    def inject(self, text, status, headers, body):
        """Responds like this to the next request whose method and path contain `text`."""
        self.injected.append((text, status, headers, body))

    def interfere(self, method, path, patch):
        """Changes a resource just before the next request with this method."""
        self.interference = (method, path, patch)

    def fail_operation(self, status, code, message):
        self.operation_failure = (status, code, message)

    def revoke_tokens(self):
        self.tokens.clear()

    def take(self, name):
        """Returns and clears `grants` or `log`."""
        self.end_operations()
        taken = getattr(self, name)
        setattr(self, name, [])
        return taken


def run(fake_class):
    fake = fake_class(*sys.argv[1:])
    for line in sys.stdin:
        message = json.loads(line)
        result = getattr(fake, message["call"])(*message["arguments"])
        violations, fake.checker.violations = fake.checker.violations, []
        print(json.dumps({"result": result, "violations": violations}), flush=True)
