"""A CRI proxy that records a kubelet's calls, injects faults, and plays the registry and the exec probes and hooks.

Calls that only read, and those of the runtime's other services, pass through as bytes.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc

from . import mounted_files
from .images import REGISTRY, ROOT_IMAGE
from .protos import Message, Protos, to_json
from .record import PROBES, Call, Instance, PodRecord

#: grpc has no type annotations.
Context = Any

RUNTIME_SERVICE = "/runtime.v1.RuntimeService/"
IMAGE_SERVICE = "/runtime.v1.ImageService/"
#: Each held call and each stream takes a thread.
THREADS = 200
CHANNEL_OPTIONS = [
    ("grpc.default_authority", "localhost"),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.max_receive_message_length", 16 << 20),
]
#: The time for a started container's shell to reach its FIFO.
LISTEN_SECONDS = 20
#: More than any scenario waits for.
REMEMBERED_RELISTS = 200


class CriProxy(grpc.GenericRpcHandler):
    def __init__(self, protos: Protos, records: Mapping[str, PodRecord], socket: Path, runtime_socket: Path) -> None:
        self._protos = protos
        self._records = records
        #: The pod of each sandbox and container ID.
        self._owners: dict[str, PodRecord] = {}
        self._relist_times: deque[float] = deque(maxlen=REMEMBERED_RELISTS)
        # Without serializers, messages are bytes, which the type stubs cannot express.
        self._channel: Any = grpc.insecure_channel(f"unix://{runtime_socket}", CHANNEL_OPTIONS)
        self._handlers: dict[str, Callable[[str, Message, Context], bytes]] = {
            "RunPodSandbox": self._run_sandbox,
            "CreateContainer": self._create_container,
            "StartContainer": self._start_container,
            "StopContainer": self._change_instance,
            "UpdateContainerResources": self._change_instance,
            "StopPodSandbox": self._change_instance,
            "ExecSync": self._exec,
            "ImageStatus": self._image_status,
            "PullImage": self._pull,
        }
        self._server = grpc.server(ThreadPoolExecutor(THREADS), handlers=[self])
        self._server.add_insecure_port(f"unix://{socket}")
        self._server.start()

    def stop(self) -> None:
        self._server.stop(grace=None)
        self._channel.close()

    def query(self, path: str, **fields: object) -> Message:
        """Calls the runtime for the generator itself."""
        method = path.rpartition("/")[2]
        response = self._channel.unary_unary(path)(self._protos.encode(f"runtime.v1.{method}Request", **fields), timeout=60)
        return self._protos.decode(f"runtime.v1.{method}Response", response)

    def relists_within(self, seconds: float) -> int:
        """How often the kubelet has recently listed all sandboxes. The stock one does so every second, unless it is behind."""
        since = time.monotonic() - seconds
        return sum(moment > since for moment in list(self._relist_times))

    def service(self, details: Any) -> Any:
        """grpc's generic handler interface."""
        path: str = details.method
        method = path.rpartition("/")[2]
        if not path.startswith((RUNTIME_SERVICE, IMAGE_SERVICE)) or method == "GetContainerEvents":
            # On the wire, a single response is a stream of one.
            return grpc.unary_stream_rpc_method_handler(lambda data, context: self._forward_stream(path, data, context))

        def handle(data: bytes, context: Context) -> bytes:
            # An empty filter takes at most two bytes.
            if method == "ListPodSandbox" and len(data) <= 2:
                self._relist_times.append(time.monotonic())
            try:
                if handler := self._handlers.get(method):
                    return handler(path, self._protos.decode(f"runtime.v1.{method}Request", data), context)
                return self._forward(path, data)
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())
                raise

        return grpc.unary_unary_rpc_method_handler(handle)

    def _forward(self, path: str, data: bytes) -> bytes:
        response: bytes = self._channel.unary_unary(path)(data)
        return response

    def _forward_stream(self, path: str, data: bytes, context: Context) -> Iterator[bytes]:
        metadata = [(key, value) for key, value in context.invocation_metadata() if key != "user-agent"]
        responses = self._channel.unary_stream(path)(data, metadata=metadata)
        context.add_callback(responses.cancel)
        try:
            yield from responses
        except grpc.RpcError as error:
            context.abort(error.code(), error.details())

    def _complete(self, path: str, request: Message, context: Context, call: Call) -> bytes:
        """Forwards a recorded call, unless a fault fails it or the kubelet gave it up while it was held."""
        if call.failed or not context.is_active():
            call.failed = True
            context.abort(grpc.StatusCode.UNKNOWN, f"scripted failure of {call.operation}")
        try:
            return self._forward(path, request.SerializeToString())
        except grpc.RpcError:
            call.failed = True
            raise

    def _add_instance(self, record: PodRecord, id_: str, instance: Instance) -> None:
        record.instances[id_] = instance
        self._owners[id_] = record

    def _run_sandbox(self, path: str, request: Message, context: Context) -> bytes:
        record = self._records[request.config.metadata.name]
        record.cgroup_parent = request.config.linux.cgroup_parent
        sandbox = Instance("", request.config.metadata.attempt)
        with record.call("RunPodSandbox", sandbox, to_json(request)) as call:
            response = self._complete(path, request, context, call)
            self._add_instance(record, self._protos.decode("runtime.v1.RunPodSandboxResponse", response).pod_sandbox_id, sandbox)
        return response

    def _create_container(self, path: str, request: Message, context: Context) -> bytes:
        record = self._owners[request.pod_sandbox_id]
        container = Instance(request.config.metadata.name, request.config.metadata.attempt)
        fields = to_json(request)
        for mount in fields["config"].get("mounts", []):
            if Path(mount["host_path"]) != record.control_directory:
                mount["files"] = mounted_files.describe(Path(mount["host_path"]))
        with record.call("CreateContainer", container, fields) as call:
            response = self._complete(path, request, context, call)
            id_ = self._protos.decode("runtime.v1.CreateContainerResponse", response).container_id
            self._add_instance(record, id_, container)
        return response

    def _start_container(self, path: str, request: Message, context: Context) -> bytes:
        record = self._owners[request.container_id]
        container = record.instances[request.container_id]
        with record.call("StartContainer", container, to_json(request)) as call:
            response = self._complete(path, request, context, call)
            # A stop signal that arrived before the shell's trap would give another exit code.
            deadline = time.monotonic() + LISTEN_SECONDS
            listens = (record.control_directory / container.name).exists()
            while listens and not record.is_running(container.name) and time.monotonic() < deadline:
                time.sleep(0.02)
        return response

    def _change_instance(self, path: str, request: Message, context: Context) -> bytes:
        method = path.rpartition("/")[2]
        id_ = request.pod_sandbox_id if method == "StopPodSandbox" else request.container_id
        record = self._owners[id_]
        instance = record.instances[id_]
        # The call is idempotent, and both kubelets repeat it when they collect garbage or have restarted.
        if method == "StopPodSandbox" and any(
            (earlier.operation, earlier.target, earlier.failed) == (method, instance, False) for earlier in record.calls
        ):
            return self._forward(path, request.SerializeToString())
        with record.call(method, instance, to_json(request)) as call:
            return self._complete(path, request, context, call)

    def _exec(self, _path: str, request: Message, _context: Context) -> bytes:
        """The command's first word names the probe or hook. Running it would cost as much as starting a container."""
        record = self._owners[request.container_id]
        container = record.instances[request.container_id]
        purpose = request.cmd[0]
        if purpose in PROBES:
            succeeds = record.probe(purpose, container, {"cmd": list(request.cmd), "timeout": request.timeout})
        else:
            with record.call(purpose, container, to_json(request)) as call:
                succeeds = not call.failed
        return self._protos.encode("runtime.v1.ExecSyncResponse", stdout=b"out\n", stderr=b"err\n", exit_code=0 if succeeds else 7)

    def _image_status(self, path: str, request: Message, _context: Context) -> bytes:
        name = request.image.image
        if name.startswith(REGISTRY) and name in self._records[name.split("/")[1]].pulled_images:
            request.image.image = ROOT_IMAGE
        return self._forward(path, request.SerializeToString())

    def _pull(self, _path: str, request: Message, context: Context) -> bytes:
        """The registry's images are named REGISTRY/POD/CONTAINER:TAG."""
        name = request.image.image
        _, pod, container = name.partition(":")[0].split("/")
        record = self._records[pod]
        with record.call("PullImage", Instance(container, 0), to_json(request)) as call:
            if call.failed:
                context.abort(grpc.StatusCode.UNKNOWN, "scripted failure of PullImage")
            record.pulled_images.add(name)
        image = self.query(f"{IMAGE_SERVICE}ImageStatus", image={"image": ROOT_IMAGE}).image
        return self._protos.encode("runtime.v1.PullImageResponse", image_ref=image.id)
