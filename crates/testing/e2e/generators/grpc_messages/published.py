"""The published definitions, from the descriptors that Go embeds in the stock programs."""

from collections.abc import Iterable
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto
from kubelets.protos import read_descriptors

#: The .proto files to read from each program. A bare `api.proto` is DRA's.
PROGRAMS = {
    "out/upstream/bin/kubelet": rb"(staging/src/k8s.io/(cri-api|kubelet)/[\w/-]+/api|api|[\w/.-]+/csi|grpc/health/v1/health)",
    "out/upstream/bin/kube-apiserver": rb"(staging/src/[\w/.]+/api|k8s.io/(api/core/v1|apimachinery/pkg/runtime)/generated)",
    "out/containerd-2/usr/bin/containerd": rb"((github.com/containerd|opentelemetry)/[\w/]+|google/protobuf/(any|empty))",
    "out/etcd-3.5/usr/bin/etcd": rb"(rpc|kv)",
}


class Published:
    """Messages and enums by their full names, and the paths of methods."""

    def __init__(self) -> None:
        self.messages: dict[str, DescriptorProto] = {}
        self.enums: dict[str, dict[str, int]] = {}
        self.methods: set[str] = set()

        for program, files in PROGRAMS.items():
            for file in map(FileDescriptorProto.FromString, read_descriptors(Path(program), files + rb"\.proto")):
                self._add_types(file.package, file.message_type, file.enum_type)
                for service in file.service:
                    self.methods.update(f"/{file.package}.{service.name}/{method.name}" for method in service.method)

    def _add_types(self, scope: str, messages: Iterable[DescriptorProto], enums: Iterable[EnumDescriptorProto]) -> None:
        for enum in enums:
            self.enums[f"{scope}.{enum.name}"] = {value.name: value.number for value in enum.value}
        for message in messages:
            self.messages[f"{scope}.{message.name}"] = message
            self._add_types(f"{scope}.{message.name}", message.nested_type, message.enum_type)

    def describe_type(self, field: FieldDescriptorProto) -> tuple[str, str]:
        """The field's type in prost's terms, such as `message repeated`, and the message or enum that it refers to."""
        kind = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower().replace("enum", "enumeration")
        target = field.type_name.removeprefix(".")

        if target in self.messages and self.messages[target].options.map_entry:
            (key, _), (value, target) = map(self.describe_type, self.messages[target].field)
            return f"map {key} {value}", target
        if field.label == field.LABEL_REPEATED:
            return f"{kind} repeated", target
        # A member of a oneof is sent even if it is zero. A message always is.
        if field.HasField("oneof_index") and kind != "message":
            return f"{kind} optional", target
        return kind, target
