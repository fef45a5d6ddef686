"""Random edits of an object, guided by its schema: zero values, nulls, boundaries, duplicates and removals."""

from collections.abc import Iterator
from random import Random

from .corpus import Corpus
from .documents import Edit, Json, Location, edited, lookup
from .schemas import ANY_KEY, child, schema_at, steps

STRINGS = [
    *("a", "b", "c", "web", "a.b", "a-b", "example.com/a", "1", "A", "a_b", "a b", " a", "-a", "a.", "a/b", "é"),
    *("*", "/", "/a", "..", "../a", "a%", "a:b", "10.0.0.1", "010.0.0.1", "fd00::1", "10.0.0.0/8", "10.0.0.1/8"),
    *("a" * 63, "a" * 64, "a" * 253, "a" * 254),
]
KEYS = ["a", "app", "example.com/a", "kubernetes.io/a", "", "A_b", "a b", "a/b/c", "a" * 64]
RESOURCE_NAMES = ["cpu", "memory", "storage", "ephemeral-storage", "hugepages-2Mi", "example.com/a", "pods", "a"]
INT32 = [-1, 0, 1, 1, 2, 3, 10, 80, 100, 101, 511, 512, 600, 65535, 65536, 100_001, 2**31 - 1, -(2**31)]
BY_TYPE: dict[str, list[Json]] = {
    "Quantity": ["0", "1", "2", 1, "-1", "100m", "0.5", "1500m", "1u", "0.0001", "1Gi", "1024Mi", "2Mi", "1e3"],
    "IntOrString": [0, 1, 2, -1, 80, 65536, "", "0%", "1%", "100%", "101%", "-1%", "1", "http", "A", "a--b"],
    "Time": ["2020-01-02T03:04:05Z", "2020-01-02T05:04:05+02:00", "2020-01-02T03:04:05.678Z"],
    "MicroTime": ["2020-01-02T03:04:05.000006Z", "2020-01-02T05:04:05.000000+02:00"],
    "RawExtension": [{}, {"a": 1}, {"kind": "A", "apiVersion": "v1"}],
    "JSON": [0, 1, "", "a", True, {}, [], {"a": 1}],
    "byte": ["", "YQ==", "e30="],
    "date-time": ["2020-01-02T03:04:05Z", "a"],
    "int32": INT32,
    "int64": [*INT32, 2**31, 2**32 + 1, 2**53],
    "integer": INT32,
    "number": [0, 1, -1, 0.5, 100],
    "boolean": [True, False],
}
ZERO: dict[str, Json] = {"string": "", "integer": 0, "number": 0, "boolean": False, "array": [], "object": {}}
MAX_DEPTH = 4


class Mutator:
    def __init__(self, random: Random, corpus: Corpus, schema: Json, allowed: list[Location]) -> None:
        self.random, self.corpus, self.schema, self.allowed = random, corpus, schema, allowed

    def edits(self, document: Json, count: int, within: Location = ()) -> list[Edit]:
        """`count` mutations below `within`. Without it, status is only rarely changed."""
        edits: list[Edit] = []
        for _ in range(count):
            location = self._location(document, within)
            some = self._mutation(document, location)
            document = edited(document, some)
            edits += some
        return edits

    def _location(self, document: Json, within: Location) -> Location:
        """Equally often: any location of the schema, one that has a value, and a random walk down."""
        strategy = self.random.randrange(3)
        if strategy == 2:
            location = within
            while (options := steps(schema_at(self.schema, location))) and (
                len(location) < 2 or self.random.random() < 0.75
            ):
                if len(options) > 1 and "status" in options:
                    options.remove("status")
                location = (*location, self.random.choice(options))
            return location
        candidates = self.allowed if strategy == 0 else list(present(self.schema, document))
        if within:
            candidates = [place for place in candidates if place[: len(within)] == within]
        elif self.random.random() < 0.95:
            candidates = [place for place in candidates if place[0] != "status"]
        return self.random.choice(candidates or [within or ("metadata", "labels")])

    def _mutation(self, document: Json, location: Location) -> list[Edit]:
        """Creates missing parents with plausible values, then changes the value at the location."""
        edits: list[Edit] = []
        concrete: Location = ()
        parent: Json = {}
        schema = self.schema
        for step in location:
            current = lookup(document, concrete)
            if current is None:
                edits.append(Edit(concrete, self.plausible(parent, concrete[-1], 0)))
                document = edited(document, edits[-1:])
                current = lookup(document, concrete)
            if step == ANY_KEY:
                step = self._key(schema)
            elif isinstance(step, int) and step == 0 and isinstance(current, list):
                step = self.random.randrange(len(current) + (not current or self.random.random() < 0.2))
            concrete, parent, schema = (*concrete, step), schema, child(schema, step)
        return [*edits, self._change(parent, concrete, lookup(document, concrete))]

    def _change(self, parent: Json, location: Location, current: Json) -> Edit:
        schema, roll = child(parent, location[-1]), self.random.random()
        if roll < 0.06:
            return Edit(location, None)
        if roll < 0.2 and current is not None:
            return Edit(location, remove=True)
        if roll < 0.35 and schema.get("type") in ZERO and schema.get("format") != "date-time":
            return Edit(location, ZERO[schema["type"]])
        if roll < 0.55 and isinstance(current, list) and current:
            return Edit((*location, len(current)), self.random.choice(current))
        if roll < 0.7 and schema.get("type") == "string" and "format" not in schema:
            return Edit(location, self.random.choice(STRINGS))
        if roll < 0.7 and schema.get("type") == "integer":
            return Edit(location, self._scalar(schema))
        return Edit(location, self.plausible(parent, location[-1], 0))

    def _key(self, schema: Json) -> str:
        return self.random.choice(RESOURCE_NAMES if child(schema, ANY_KEY).get("title") == "Quantity" else KEYS)

    def _scalar(self, schema: Json) -> Json:
        if schema.get("x-kubernetes-int-or-string"):
            return self.random.choice(BY_TYPE["IntOrString"])
        for name in (schema.get("title"), schema.get("format"), schema.get("type")):
            if name in BY_TYPE:
                return self.random.choice(BY_TYPE[name])
        return self.random.choice(STRINGS[:8])

    def plausible(self, parent: Json, step: str | int, depth: int) -> Json:
        """A value that has a fair chance of being valid."""
        schema = child(parent, step)
        examples = self.corpus.examples.get((parent.get("title", ""), str(step)))
        if schema.get("enum") and self.random.random() < 0.9:
            return self.random.choice(schema["enum"])
        if examples and self.random.random() < 0.6:
            return self.random.choice(examples)
        if "items" in schema:
            return [self.plausible(schema, 0, depth) for _ in range(self.random.choice((1, 1, 1, 2)))]
        if "additionalProperties" in schema:
            key = self._key(schema) if self.random.random() < 0.5 else "example.com/a"
            return {key: self.plausible(schema, key, depth + 1)}
        if "properties" in schema:
            fields, required = schema["properties"], schema.get("required", [])
            chance = min(0.6, 1.5 / len(fields)) if depth < MAX_DEPTH else 0
            chosen = [name for name in fields if name in required or self.random.random() < chance]
            return {name: self.plausible(schema, name, depth + 1) for name in chosen}
        return {} if schema.get("type") == "object" and schema.get("title") not in BY_TYPE else self._scalar(schema)


def present(schema: Json, value: Json, prefix: Location = ()) -> Iterator[Location]:
    """The locations of the schema at which the object has a value, in an order that both servers agree on."""
    if isinstance(value, dict | list):
        for step in sorted(value) if isinstance(value, dict) else range(len(value)):
            if child(schema, step):
                yield (*prefix, step)
                yield from present(child(schema, step), value[step], (*prefix, step))
