"""Strategic merge patches, with the directives that kubectl sends."""

from .documents import Json
from .schemas import child


def strategic_patch(schema: Json, old: Json, new: Json) -> Json:
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    patch: Json = {key: None for key in old if key not in new}
    for name, value in new.items():
        before, field = old.get(name), child(schema, name)
        if before == value:
            continue
        merged = "merge" in field.get("x-kubernetes-patch-strategy", "")
        if merged and isinstance(before, list) and isinstance(value, list):
            patch |= list_patch(name, field, before, value)
        else:
            patch[name] = strategic_patch(field, before, value)
    if patch and schema.get("x-kubernetes-patch-strategy") == "retainKeys":
        patch["$retainKeys"] = sorted(name for name, value in new.items() if value is not None)
    return patch


def list_patch(name: str, schema: Json, old: list[Json], new: list[Json]) -> Json:
    key = schema.get("x-kubernetes-patch-merge-key")
    if key is None:
        added, removed = [item for item in new if item not in old], [item for item in old if item not in new]
        parts = {name: added, f"$deleteFromPrimitiveList/{name}": removed, f"$setElementOrder/{name}": new}
        return {directive: items for directive, items in parts.items() if items}
    if not all(isinstance(item, dict) and item.get(key) is not None for item in old + new):
        return {name: [*new, {"$patch": "replace"}]}
    before, kept = {item[key]: item for item in old}, {item[key] for item in new}
    items = [
        strategic_patch(child(schema, 0), before.get(item[key]), item) | {key: item[key]}
        for item in new
        if item != before.get(item[key])
    ]
    items += [{key: value, "$patch": "delete"} for value in before if value not in kept]
    parts = {name: items, f"$setElementOrder/{name}": [{key: item[key]} for item in new]}
    return {directive: items for directive, items in parts.items() if items}
