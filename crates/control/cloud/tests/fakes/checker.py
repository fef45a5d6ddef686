"""Checks requests and responses against a vendor's description of its API, as descriptions.py extracts it."""

import functools
import json
import re

SCALARS = {"string": (str,), "integer": (int,), "boolean": (bool,), "number": (int, float)}


class Checker:
    """Collects what differs from the description in `violations`."""

    def __init__(self, path, ignore_case):
        description = json.loads(path.read_text())
        self.types, self.violations = description["types"], []
        self.fold = str.lower if ignore_case else str
        self.operations = {}
        for operation in description["operations"]:
            segments = self.fold(operation["path"]).split("/")
            self.operations.setdefault((operation["method"], len(segments)), []).append((segments, operation))
        self.find = functools.cache(self.find)

    def find(self, method, path):
        """The operation whose path template fits with the fewest parameters."""

        def fits(template, segment):
            return segment.endswith(template.rpartition("}")[2]) if template.startswith("{") else template == segment

        segments = self.fold(path).split("/")
        found = [one for template, one in self.operations.get((method, len(segments)), []) if all(map(fits, template, segments))]
        return min(found, key=lambda one: one["path"].count("{"), default=None)

    def request(self, request):
        where = f"{request.method} {request.path}"
        operation = self.find(request.method, request.path)
        if not operation:
            self.violations.append(f"{where}: no such operation")
            return None
        required = {name for name, is_required in operation["query"].items() if is_required}
        self.names(f"{where}: query", request.query, operation["query"], required)
        if operation.get("version") != request.query.get("api-version"):
            self.violations.append(f"{where}: api-version must be {operation.get('version')}")
        if request.body is not None:
            self.body(f"{where}: body", request.body, operation["request"])
        self.names(f"{where}: body", request.body or {}, request.body or {}, operation["required"])
        return operation

    def response(self, operation, status, body):
        where = f"{operation['id']}: response"
        if status not in operation["statuses"]:
            self.violations.append(f"{where}: status {status}")
        if body is not None:
            self.body(where, body, operation["response"])

    def body(self, where, value, name):
        if name:
            self.value(where, value, self.types[name])
        else:
            self.violations.append(f"{where}: there must be none")

    def names(self, where, present, known, required):
        self.violations += [f"{where}.{name}: unknown" for name in present if name not in known]
        self.violations += [f"{where}.{name}: missing" for name in required if name not in present]

    def value(self, where, value, expected):
        kind = expected["kind"]
        if kind == "ref":
            self.value(where, value, self.types[expected["name"]])
        elif kind == "object" and isinstance(value, dict):
            self.names(where, value, expected["fields"], expected.get("required", []))
            for key in value.keys() & expected["fields"].keys():
                self.value(f"{where}.{key}", value[key], expected["fields"][key])
        elif kind == "map" and isinstance(value, dict) or kind == "list" and isinstance(value, list):
            for key, item in value.items() if kind == "map" else enumerate(value):
                self.value(f"{where}[{key}]", item, expected["of"])
        elif kind != "any" and type(value) not in SCALARS.get(kind, ()):
            self.violations.append(f"{where}: {value!r} is not of type {kind}")
        elif expected.get("enum") and value not in expected["enum"]:
            self.violations.append(f"{where}: {value!r} is not one of {expected['enum']}")
        elif expected.get("pattern") and not re.fullmatch(expected["pattern"], value):
            self.violations.append(f"{where}: {value!r} does not match {expected['pattern']}")
