"""Valid objects to start from, and realistic values for their fields, collected from the fixtures of other tests."""

import json
import re
from collections import defaultdict
from pathlib import Path

import yaml

from .documents import Edit, Json, edited
from .schemas import Resource, child

MAX_EXAMPLE_BYTES = 1500
ASSIGNMENT = re.compile(r"  (?!! )(?:\w*~ )?(/.*?) = (.*)")


class Corpus:
    def __init__(self, resources: dict[tuple[str, str], Resource], fixtures: Path, objects: Path) -> None:
        self.bases: dict[tuple[str, str], list[Json]] = defaultdict(list)
        #: Values by the name of the type that has the field, and the name of the field.
        self.examples: dict[tuple[str, str], list[Json]] = defaultdict(list)
        self._resources = resources
        # Every case changes what a seed sends, so the files that new cases go into are left out.
        for file in sorted(file for file in fixtures.glob("*.txt") if not file.stem.endswith("-edges")):
            text, cases = file.read_text().split("\n---\n", 1)
            base = yaml.safe_load(text)
            self._add(base, valid=True)
            for case in re.split(r"\n(?=\S)", cases):
                edits = [parse_edit(*found.groups()) for found in ASSIGNMENT.finditer(case)]
                refused = "\n  ! " in case
                self._add(edited(base, edits), valid=bool(edits) and not refused and "~ /" not in case)
        for document in yaml.safe_load_all(objects.read_text()):
            self._add(document, valid=True)

    def _add(self, document: Json, valid: bool) -> None:
        key = document["apiVersion"], document["kind"]
        if key in self._resources:
            self._collect(self._resources[key].schema, document)
            if valid:
                self.bases[key].append(document)

    def _collect(self, schema: Json, value: Json) -> None:
        if isinstance(value, list):
            for item in value:
                self._collect(child(schema, 0), item)
        elif isinstance(value, dict):
            for name, item in value.items():
                field = child(schema, name)
                self._collect(field, item)
                if "title" in schema and field and conforms(field, item):
                    known = self.examples[schema["title"], name]
                    if item not in known and len(json.dumps(item)) <= MAX_EXAMPLE_BYTES:
                        known.append(item)


def conforms(schema: Json, value: Json) -> bool:
    """Whether a value has only fields of the schema: fixtures also use fields that the stock server lacks."""
    if isinstance(value, dict) and ("properties" in schema or "additionalProperties" in schema):
        return all(child(schema, name) and conforms(child(schema, name), item) for name, item in value.items())
    if isinstance(value, list):
        return all(conforms(child(schema, 0), item) for item in value)
    return True


def parse_edit(pointer: str, text: str) -> Edit:
    """An assignment of crates/api/catalog/tests/it/invalid.rs."""
    past_the_end = 1 << 30
    names = [name.replace("~1", "/").replace("~0", "~") for name in pointer.split("/")[1:]]
    location = tuple(past_the_end if name == "-" else int(name) if name.isdigit() else name for name in names)
    value = json.loads(text)
    return Edit(location, value, remove=value is None)
