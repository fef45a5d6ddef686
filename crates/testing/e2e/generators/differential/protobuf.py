"""Kubernetes' protobuf encoding, driven by the descriptors that are embedded in the stock API server's binary.

Objects are encoded as Go clients encode them: a field that is not a pointer is written even when it is zero.
"""

import base64
import json
import re
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from .documents import Json

MAGIC = b"k8s\0"
GZIP_HEADER = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\xff"
MAX_DESCRIPTOR_BYTES = 200_000
# Values of FieldDescriptorProto's `type` and `label`, and the number of gogoproto's `nullable` option.
DOUBLE, BOOL, STRING, MESSAGE, BYTES = 1, 8, 9, 11, 12
REPEATED = 3
NULLABLE = 65001

META = ".k8s.io.apimachinery.pkg.apis.meta.v1"
PACKAGES = {
    "": ".k8s.io.api.core",
    "apiextensions": ".k8s.io.apiextensions_apiserver.pkg.apis.apiextensions",
    "apiregistration": ".k8s.io.kube_aggregator.pkg.apis.apiregistration",
}
# Embedded structs, whose fields JSON shows in the parent.
INLINE = {
    "ephemeralContainerCommon",
    "handler",
    "ingressRuleValue",
    "localObjectReference",
    "persistentVolumeSource",
    "ruleWithOperations",
    "volumeSource",
}
# Types whose JSON form is not an object of their fields, by the fields that hold their alternatives.
UNIONS: dict[str, dict[type, str]] = {
    "JSONSchemaPropsOrArray": {dict: "schema", list: "jSONSchemas"},
    "JSONSchemaPropsOrStringArray": {dict: "schema", list: "property"},
    "ExtraValue": {list: "items"},
}
RAW = {"RawExtension": "raw", "JSON": "raw", "FieldsV1": "Raw"}
JSON_NAMES = {"ref": "$ref", "schema": "$schema"}


class UnencodableError(Exception):
    """The JSON value has no protobuf form, for example because it has the wrong type."""


@dataclass(frozen=True)
class Field:
    name: str
    number: int
    type: int
    message: str
    repeated: bool
    pointer: bool

    @property
    def is_map(self) -> bool:
        return self.message.endswith(f".{self.name[0].upper()}{self.name[1:]}Entry") and self.name != "managedFields"


def varint(number: int) -> bytes:
    number &= (1 << 64) - 1
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*encoded, number])


def delimited(number: int, content: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(content)) + content


def records(data: bytes) -> Iterator[tuple[int, Any]]:
    """The field numbers and values (integers or bytes) of a message."""
    position = 0

    def read_varint() -> int:
        nonlocal position
        number = shift = 0
        while True:
            byte = data[position]
            position += 1
            number |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return number - (1 << 64) if number >> 63 else number

    while position < len(data):
        number, wire_type = divmod(read_varint(), 8)
        if wire_type == 0:
            yield number, read_varint()
        else:
            size = read_varint() if wire_type == 2 else {1: 8, 5: 4}[wire_type]
            position += size
            yield number, data[position - size : position]


def json_name(message: str, name: str) -> str:
    if message.endswith(".JSONSchemaProps"):
        if name.startswith("xKubernetes"):
            return re.sub("[A-Z]", lambda letter: "-" + letter[0].lower(), name)
        return JSON_NAMES.get(name, name)
    return name


class Codec:
    def __init__(self, binary: Path) -> None:
        self.messages: dict[str, list[Field]] = {}
        content = binary.read_bytes()
        for found in re.finditer(re.escape(GZIP_HEADER), content):
            compressed = content[found.start() : found.start() + MAX_DESCRIPTOR_BYTES]
            try:
                descriptor = zlib.decompressobj(wbits=31).decompress(compressed)
            except zlib.error:
                continue  # The header's bytes also occur by chance.
            if descriptor[2:].startswith(b"k8s.io/"):
                package = "." + dict(records(descriptor))[2].decode()
                for number, message in records(descriptor):
                    if number == 4:
                        self._learn(package, message)
        if f"{META}.Status" not in self.messages:
            raise SystemExit(f"{binary} has no embedded protobuf descriptors")

    def _learn(self, parent: str, descriptor: bytes) -> None:
        name = f"{parent}.{dict(records(descriptor))[1].decode()}"
        fields = self.messages[name] = []
        for number, content in records(descriptor):
            if number == 3:
                self._learn(name, content)
            elif number == 2:
                field = dict(records(content))
                pointer = dict(records(field.get(8, b""))).get(NULLABLE) != 0
                field_name, message = json_name(name, field[1].decode()), field.get(6, b"").decode()
                fields.append(Field(field_name, field[3], field[5], message, field[4] == REPEATED, pointer))

    def message_of(self, api_version: str, kind: str) -> str | None:
        if kind in ("Status", "DeleteOptions"):
            return f"{META}.{kind}"
        group, _, version = api_version.rpartition("/")
        label = group.split(".")[0]
        name = f"{PACKAGES.get(label, '.k8s.io.api.' + label)}.{version}.{kind}"
        return name if name in self.messages else None

    def encode(self, document: Json) -> bytes:
        api_version, kind = document["apiVersion"], document["kind"]
        message = self.message_of(api_version, kind)
        if message is None:
            raise UnencodableError(kind)
        try:
            content = self._encode_message(message, document)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise UnencodableError(kind) from error
        type_meta = delimited(1, api_version.encode()) + delimited(2, kind.encode())
        return MAGIC + delimited(1, type_meta) + delimited(2, content)

    def decode(self, data: bytes) -> Json:
        envelope = dict(records(data.removeprefix(MAGIC)))
        type_meta = dict(records(envelope[1]))
        api_version, kind = type_meta[1].decode(), type_meta[2].decode()
        message = self.message_of(api_version, kind)
        if message is None:
            return {"message": f"protobuf of unknown kind {api_version} {kind}"}
        return {"apiVersion": api_version, "kind": kind} | self._decode_message(message, envelope[2])

    def _is_inline(self, message: str, field: Field) -> bool:
        embedded = field.name in INLINE or field.name == "rule" and message.endswith(".RuleWithOperations")
        return embedded and field.type == MESSAGE

    def _encode_message(self, message: str, value: Json) -> bytes:
        if value is None and message in (f"{META}.Time", f"{META}.MicroTime"):
            return b""  # Go's zero time. Zero seconds would be 1970.
        value = {} if value is None else to_fields(message.rpartition(".")[2], value)
        encoded = b""
        for field in self.messages[message]:
            item = value if self._is_inline(message, field) else value.get(field.name)
            if not field.repeated:
                items = [] if item is None and (field.pointer or field.type == BYTES) else [item]
            elif field.is_map:
                items = [{"key": key, "value": entry} for key, entry in sorted((item or {}).items())]
            else:
                items = [*(item or [])]
            encoded += b"".join(self._encode_field(field, item) for item in items)
        return encoded

    def _encode_field(self, field: Field, value: Json) -> bytes:
        if field.type == MESSAGE:
            return delimited(field.number, self._encode_message(field.message, value))
        if field.type == STRING:
            return delimited(field.number, (value or "").encode())
        if field.type == BYTES:
            return delimited(field.number, base64.b64decode(value or ""))
        if field.type == DOUBLE:
            return varint(field.number << 3 | 1) + struct.pack("<d", value or 0)
        return varint(field.number << 3) + varint(value or 0)

    def _decode_message(self, message: str, data: bytes) -> Json:
        """Zero values of fields that are not pointers are left out: a Go client cannot see them."""
        fields = {field.number: field for field in self.messages[message]}
        value: dict[str, Json] = {}
        for number, content in records(data):
            field = fields.get(number)
            if field is None:
                value[f"field{number}"] = repr(content)
                continue
            item = self._decode_field(field, content)
            if self._is_inline(message, field):
                value |= item
            elif field.is_map:
                value.setdefault(field.name, {})[item.get("key", "")] = item.get("value", "")
            elif field.repeated:
                value.setdefault(field.name, []).append(item)
            elif item or (field.pointer and field.type != BYTES):
                value[field.name] = item
        return from_fields(message.rpartition(".")[2], value)

    def _decode_field(self, field: Field, content: Any) -> Json:
        if field.type == MESSAGE:
            return self._decode_message(field.message, content)
        if field.type == STRING:
            return content.decode()
        if field.type == BYTES:
            return base64.b64encode(content).decode()
        if field.type == DOUBLE:
            return struct.unpack("<d", content)[0]
        return bool(content) if field.type == BOOL else content


def to_fields(name: str, value: Json) -> Json:
    """The fields of a message, from its JSON form."""
    if name in ("Time", "MicroTime"):
        time = datetime.fromisoformat(value)
        return {"seconds": int(time.timestamp()), "nanos": time.microsecond * 1000}
    if name == "Quantity":
        return {"string": str(value)}
    if name == "IntOrString":
        return {"type": 1, "strVal": value} if isinstance(value, str) else {"intVal": value}
    if name == "JSONSchemaPropsOrBool":
        return {"allows": value} if isinstance(value, bool) else {"allows": True, "schema": value}
    if name in RAW:
        return {RAW[name]: base64.b64encode(json.dumps(value, separators=(",", ":")).encode())}
    if name in UNIONS:
        return {UNIONS[name][type(value)]: value}
    return value


def from_fields(name: str, fields: Json) -> Json:
    """The JSON form of a message, from its fields."""
    if name in ("Time", "MicroTime"):
        seconds = fields.get("seconds")
        return seconds and datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    if name == "Quantity":
        return "" if fields.get("string", "0") == "0" else fields["string"]
    if name == "IntOrString":
        return fields.get("strVal", "") if fields.get("type") else fields.get("intVal", 0)
    if name in RAW:
        return json.loads(base64.b64decode(fields.get(RAW[name], "")) or "null")
    return fields
