"""The CRI, CSI and plugin registration messages, from the descriptors that Go embeds in the stock kubelet.

Requests are therefore decoded with upstream's field names and numbers, not with Skiff's.
"""

import mmap
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from control_loops.kinds import Json
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory, timestamp_pb2, wrappers_pb2

#: An instance of a message class that is built at run time.
Message = Any

CRI_FILE = b"staging/src/k8s.io/cri-api/pkg/apis/runtime/v1/api.proto"
REGISTRATION_FILE = b"staging/src/k8s.io/kubelet/pkg/apis/pluginregistration/v1/api.proto"
CSI_FILE = b"github.com/container-storage-interface/spec/csi.proto"
#: The `syntax` field, which ends a serialized file descriptor.
LAST_FIELD = b"\x62\x06proto3"
GZIP_HEADER = b"\x1f\x8b\x08\x00\x00\x00\x00\x00"
MAX_COMPRESSED_BYTES = 1 << 16


def read_descriptors(program: Path, files: bytes) -> list[bytes]:
    """The serialized descriptors in a Go program of the .proto files whose names match the regular expression `files`."""
    # A descriptor starts with the fields `name` and `package`.
    first_fields = re.compile(b"\x0a.(?:" + files + b")\x12", re.DOTALL)

    with program.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as binary:
        starts = [match.start() for match in first_fields.finditer(binary)]
        raw = [binary[start : binary.find(LAST_FIELD, start) + len(LAST_FIELD)] for start in starts]
        # Older code generators compress them.
        compressed = [content for content in _decompress_all(binary) if first_fields.match(content)]

    if not raw and not compressed:
        raise LookupError(f"{program} has no descriptor of {files.decode()}")
    return raw + compressed


def _decompress_all(binary: mmap.mmap) -> Iterator[bytes]:
    start = -1
    while (start := binary.find(GZIP_HEADER, start + 1)) >= 0:
        try:
            yield zlib.decompressobj(wbits=31).decompress(binary[start : start + MAX_COMPRESSED_BYTES])
        except zlib.error:
            # These bytes only look like a header.
            continue


def _with_text_variables(descriptor: bytes) -> bytes:
    """The CRI of 1.36 has the values of environment variables as bytes. In base64, no address could be masked."""
    file = descriptor_pb2.FileDescriptorProto.FromString(descriptor)
    for message in file.message_type:
        if message.name == "KeyValue":
            for field in message.field:
                field.type = field.TYPE_STRING
    serialized: bytes = file.SerializeToString()
    return serialized


class Protos:
    def __init__(self, stock_kubelet: Path) -> None:
        self._pool = descriptor_pool.DescriptorPool()
        for imported in (descriptor_pb2, timestamp_pb2, wrappers_pb2):
            self._pool.AddSerializedFile(imported.DESCRIPTOR.serialized_pb)
        for descriptor in read_descriptors(stock_kubelet, b"|".join([CRI_FILE, REGISTRATION_FILE, CSI_FILE])):
            self._pool.AddSerializedFile(_with_text_variables(descriptor))

    def decode(self, type_name: str, data: bytes) -> Message:
        return message_factory.GetMessageClass(self._pool.FindMessageTypeByName(type_name)).FromString(data)

    def encode(self, type_name: str, **fields: object) -> bytes:
        message = message_factory.GetMessageClass(self._pool.FindMessageTypeByName(type_name))(**fields)
        data: bytes = message.SerializeToString()
        return data


def to_json(message: Message) -> Json:
    return json_format.MessageToDict(message, preserving_proto_field_name=True)
