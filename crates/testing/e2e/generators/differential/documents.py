"""Edits to JSON documents, and the patches that express them."""

import json
from dataclasses import dataclass
from typing import Any

Json = Any
Location = tuple[str | int, ...]


@dataclass(frozen=True)
class Edit:
    """Sets the value at a location, or removes it."""

    location: Location
    value: Json = None
    remove: bool = False


def clone(value: Json) -> Json:
    return json.loads(json.dumps(value))


def lookup(value: Json, location: Location) -> Json:
    """The value at a location, or None."""
    for step in location:
        if isinstance(value, dict):
            value = value.get(step)
        elif isinstance(value, list) and isinstance(step, int) and step < len(value):
            value = value[step]
        else:
            return None
    return value


def edited(document: Json, edits: list[Edit]) -> Json:
    """A copy with the edits made. Missing parents are created, and an index past the end appends."""
    document = clone(document)
    for edit in edits:
        if not edit.remove or lookup(document, edit.location) is not None:
            document = _edited(document, edit.location, edit)
    return document


def _edited(value: Json, location: Location, edit: Edit) -> Json:
    if not location:
        return clone(edit.value)
    step, rest = location[0], location[1:]
    if isinstance(step, int):
        value = value if isinstance(value, list) else []
        if step >= len(value):
            step = len(value)
            value.append(None)
    else:
        value = value if isinstance(value, dict) else {}
        value.setdefault(step, None)
    if edit.remove and not rest:
        del value[step]
    else:
        value[step] = _edited(value[step], rest, edit)
    return value


def json_patch(old: Json, new: Json, pointer: str = "") -> list[Json]:
    """The RFC 6902 operations that turn `old` into `new`."""
    if old == new:
        return []
    operations: list[Json] = []
    if isinstance(old, dict) and isinstance(new, dict):
        for key in sorted(old.keys() | new.keys()):
            path = pointer + "/" + key.replace("~", "~0").replace("/", "~1")
            if key not in new:
                operations.append({"op": "remove", "path": path})
            elif key not in old:
                operations.append({"op": "add", "path": path, "value": new[key]})
            else:
                operations += json_patch(old[key], new[key], path)
    elif isinstance(old, list) and isinstance(new, list):
        for index, (before, after) in enumerate(zip(old, new, strict=False)):
            operations += json_patch(before, after, f"{pointer}/{index}")
        operations += [{"op": "remove", "path": f"{pointer}/{len(new)}"} for _ in old[len(new) :]]
        operations += [{"op": "add", "path": f"{pointer}/-", "value": item} for item in new[len(old) :]]
    else:
        operations.append({"op": "replace", "path": pointer, "value": new})
    return operations


def merge_patch(old: Json, new: Json) -> Json:
    """The RFC 7386 patch that turns `old` into `new`."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    changed = {key: merge_patch(old.get(key), value) for key, value in new.items() if old.get(key) != value}
    return changed | {key: None for key in old if key not in new}
