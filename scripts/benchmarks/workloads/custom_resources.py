"""CRDs for the operators' load, and custom resources that are generated from their schemas."""

import gzip
import json
import re
from pathlib import Path

from .cluster import Object

# Tried in turn against a string's pattern.
STRINGS = ["value-{}", "{}s", "{}", "https://example.test/{}", "10.0.0.0/24", "/path/{}", "Value{}", "example.test/value"]
FORMATS = {"date-time": "2026-01-01T00:00:00Z", "byte": "dmFsdWU=", "duration": "1m", "cidr": "10.0.0.0/24"}
# Users set few fields that are nested more deeply.
MAX_OPTIONAL_DEPTH = 2


def read_crds(directory: Path) -> list[Object]:
    """The CRDs of all *.json and *.json.gz files, which hold Lists. Those that need a conversion webhook are left out."""
    by_name = {}
    for file in sorted([*directory.glob("*.json"), *directory.glob("*.json.gz")]):
        text = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        for crd in json.loads(text)["items"]:
            if crd["spec"].get("conversion", {}).get("strategy") != "Webhook":
                metadata = {key: value for key, value in crd["metadata"].items() if key in ("name", "annotations")}
                by_name[metadata["name"]] = {"metadata": metadata, "spec": crd["spec"]}
    return list(by_name.values())


def synthetic_crd(number: int) -> Object:
    """A stand-in for a published CRD, with 400 fields."""
    fields = {f"field{field}": {"type": "integer" if field % 3 else "string"} for field in range(20)}
    section = {"type": "object", "properties": fields}
    spec = {"type": "object", "properties": {f"section{index}": section for index in range(19)}}
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": section}}}
    version = {"name": "v1", "served": True, "storage": True, "subresources": {"status": {}}, "schema": schema}
    group = f"operator-{number // 10}.example.test"
    names = {"kind": f"Widget{number}", "plural": f"widgets{number}"}
    return {
        "metadata": {"name": f"{names['plural']}.{group}"},
        "spec": {"group": group, "names": names, "scope": "Namespaced", "versions": [version]},
    }


class ValueGenerator:
    """Fills in a schema's required fields and its first optional ones. It knows no CEL, so a server may refuse the result."""

    def __init__(self, number: int, optional_fields: int) -> None:
        self.number = number
        self.optional_fields = optional_fields

    def value(self, schema: Object, depth: int = 0) -> object:
        if "enum" in schema:
            return schema["enum"][0]
        match schema.get("type"):
            case "object":
                return self.fields(schema, depth)
            case "array":
                return [self.value(schema["items"], depth)]
            case "string":
                return self.string(schema)
            case "boolean":
                return self.number % 2 == 0
            case _:
                return int(min(max(1 + self.number % 9, schema.get("minimum", 0)), schema.get("maximum", 1 << 30)))

    def fields(self, schema: Object, depth: int) -> Object:
        fields = {}
        for name, field in schema.get("properties", {}).items():
            if name not in schema.get("required", []):
                if self.optional_fields == 0 or depth >= MAX_OPTIONAL_DEPTH:
                    continue
                self.optional_fields -= 1
            fields[name] = self.value(field, depth + 1)
        return fields

    def string(self, schema: Object) -> str:
        if schema.get("format") in FORMATS:
            return FORMATS[schema["format"]]
        candidates = [template.format(self.number) for template in STRINGS]
        try:
            return next((text for text in candidates if re.search(schema.get("pattern", ""), text)), candidates[0])
        except re.error:
            # Go has syntax that Python lacks. The server decides.
            return candidates[0]


class Kind:
    """The storage version of a CRD."""

    def __init__(self, crd: Object) -> None:
        spec = crd["spec"]
        version = next(version for version in spec["versions"] if version["storage"])
        self.group: str = spec["group"]
        self.type_meta = {"apiVersion": f"{self.group}/{version['name']}", "kind": spec["names"]["kind"]}
        scope = "/namespaces/default" if spec["scope"] == "Namespaced" else ""
        self.path = f"/apis/{self.group}/{version['name']}{scope}/{spec['names']['plural']}"
        self.schemas: Object = version["schema"]["openAPIV3Schema"].get("properties", {})
        has_fields = all("properties" in self.schemas.get(part, {}) for part in ("spec", "status"))
        self.has_spec_and_status = has_fields and "status" in version.get("subresources", {})

    def body(self, part: str, number: int) -> Object:
        """What a manager of `spec` or of `status` applies."""
        metadata: Object = {"name": f"object-{number}"}
        if part == "spec":
            metadata["labels"] = {"app.kubernetes.io/instance": f"app-{number}", "app.kubernetes.io/managed-by": "bench"}
        generator = ValueGenerator(number, optional_fields=20 if part == "spec" else 10)
        return {**self.type_meta, "metadata": metadata, part: generator.value(self.schemas[part])}
