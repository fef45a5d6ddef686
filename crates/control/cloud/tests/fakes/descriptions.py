"""Extracts the descriptions of Google's and Azure's APIs from their Python SDKs, in the form that checker.py reads.

Usage: descriptions.py SDK_DIRECTORY OUTPUT_DIRECTORY. scripts/setup runs it once, so that a fake starts quickly.

A type is {"kind": ...} with, for its kind, "fields" and "required", "of", "name", or "enum" and "pattern".
"""

import ast
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

GOOGLE_APIS = ["compute.v1", "sts.v1", "iamcredentials.v1"]
AZURE_PACKAGES = {"network": "network", "compute": "compute/v2024_11_01", "disks": "compute/v2025_01_02"}
AZURE_KINDS = {"str": "string", "iso-8601": "string", "int": "integer", "bool": "boolean", "float": "number"}


def google_type(schema: Json) -> Json:
    if "$ref" in schema:
        return {"kind": "ref", "name": schema["$ref"]}
    if "properties" in schema:
        return {"kind": "object", "fields": {key: google_type(field) for key, field in schema["properties"].items()}}
    if "additionalProperties" in schema:
        return {"kind": "map", "of": google_type(schema["additionalProperties"])}
    if schema["type"] == "array":
        return {"kind": "list", "of": google_type(schema["items"])}
    if schema["type"] == "object":
        return {"kind": "object", "fields": {}}
    pattern = r"-?\d+" if schema.get("format") in ("int64", "uint64") else schema.get("pattern")
    return {"kind": schema["type"], "enum": schema.get("enum"), "pattern": pattern}


def google_methods(node: Json) -> Iterator[Json]:
    yield from node.get("methods", {}).values()
    for resource in node.get("resources", {}).values():
        yield from google_methods(resource)


def google(sdk: Path) -> Json:
    types: Json = {}
    operations: list[Json] = []
    for api in GOOGLE_APIS:
        document = json.loads((sdk / f"googleapiclient/discovery_cache/documents/{api}.json").read_text())
        types |= {name: google_type(schema) for name, schema in document["schemas"].items()}
        for method in google_methods(document):
            parameters = method.get("parameters", {})
            request = method.get("request", {}).get("$ref")
            fields = document["schemas"].get(request, {}).get("properties", {})
            operations.append(
                {
                    "id": method["id"],
                    "method": method["httpMethod"],
                    "path": "/" + document["servicePath"] + method.get("flatPath", method["path"]),
                    "query": {name: one.get("required", False) for name, one in parameters.items() if one["location"] == "query"},
                    "request": request,
                    "required": [
                        key for key, one in fields.items() if method["id"] in one.get("annotations", {}).get("required", [])
                    ],
                    "response": method.get("response", {}).get("$ref"),
                    "statuses": [200],
                }
            )
    return {"types": types, "operations": operations}


def azure_type(package: str, text: str, enum: list[str] | None) -> Json:
    if text[0] in "[{":
        return {"kind": "list" if text[0] == "[" else "map", "of": azure_type(package, text[1:-1], enum)}
    if text[0].isupper():
        return {"kind": "ref", "name": f"{package}.{text}"}
    return {"kind": AZURE_KINDS.get(text, "any"), "enum": enum}


def assignments(body: list[ast.stmt]) -> Json:
    return {ast.unparse(node.targets[0]): ast.literal_eval(node.value) for node in body if isinstance(node, ast.Assign)}


def classes(path: Path) -> list[ast.ClassDef]:
    return [node for node in ast.parse(path.read_text()).body if isinstance(node, ast.ClassDef)]


def azure_types(package: str, directory: Path) -> Iterator[tuple[str, Json]]:
    enums = {node.name: list(assignments(node.body).values()) for node in classes(next(directory.glob("*_enums.py")))}
    for node in classes(directory / "_models_py3.py"):
        tables = assignments(node.body)
        model: Json = {"kind": "object", "fields": {}}
        enum_names = dict(re.findall(r":vartype (\w+):\s+(?:list\[)?str\s+or\s+~[\w.]+\.(\w+)", ast.get_docstring(node) or ""))
        for attribute, entry in tables.get("_attribute_map", {}).items():
            # "properties.a" is the field a of the object properties.
            *parents, key = re.split(r"(?<!\\)\.", entry["key"])
            parent = model
            for name in parents:
                parent = parent["fields"].setdefault(name, {"kind": "object", "fields": {}})
            parent["fields"][key] = azure_type(package, entry["type"], enums.get(enum_names.get(attribute, "")))
            if tables.get("_validation", {}).get(attribute, {}).get("required"):
                parent.setdefault("required", []).append(key)
        yield f"{package}.{node.name}", model


def capture(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    if match is None:
        raise ValueError(f"the SDK has no match for {pattern}")
    return match[1]


def azure_operations(package: str, source: str) -> Iterator[Json]:
    functions, *groups = source.split("\nclass ")
    builders = {text.split("(")[0]: text for text in functions.split("\ndef ")}
    for group in groups:
        methods = {text.split("(")[0]: text for text in group.split("\n    def ")}
        for name, text in methods.items():
            if not (call := re.search(r"= (build_\w+_request)\(", text)):
                continue
            builder = builders[call[1]]
            # A long-running operation's result is read by its begin_ method.
            result = methods.get("begin" + name.removesuffix("_initial"), text)
            request = re.search(r'_serialize\.body\(\s*\w+,\s*"(\w+)"', text)
            response = re.search(r'_deserialize\(\s*"([A-Z]\w+)"', result)
            query = re.findall(r'^( +)_params\["([^"]+)"\] =', builder, re.MULTILINE)
            yield {
                "id": call[1].removeprefix("build_").removesuffix("_request"),
                "method": capture(r'HttpRequest\(method="(\w+)"', builder),
                "path": capture(r'"template_url",\s*"([^"]+)"', builder),
                "query": {key: len(indent) == 4 for indent, key in query},
                "version": capture(r'"api-version", "([^"]+)"', builder),
                "request": request and f"{package}.{request[1]}",
                "required": [],
                "response": response and f"{package}.{response[1]}",
                "statuses": json.loads(capture(r"status_code not in (\[[^]]*\])", text)),
            }


def azure(sdk: Path) -> Json:
    types: Json = {}
    operations: list[Json] = []
    for package, path in AZURE_PACKAGES.items():
        directory = sdk / "azure/mgmt" / path
        types |= dict(azure_types(package, directory / "models"))
        operations += azure_operations(package, (directory / "operations/_operations.py").read_text())
    return {"types": types, "operations": operations}


if __name__ == "__main__":
    sdk, output = map(Path, sys.argv[1:])
    for name, extract in [("gce", google), ("azure", azure)]:
        (output / f"{name}.json").write_text(json.dumps(extract(sdk)))
