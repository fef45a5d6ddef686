"""A scripted CSI node plugin, whose volumes are tmpfs mounts. It records its calls with those of the runtime."""

import os
import subprocess
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc
from control_loops.kinds import Json

from .cri_proxy import Context
from .protos import Protos, to_json
from .record import Instance, PodRecord

PLAIN_DRIVER = "plain.csi.test"
STAGING_DRIVER = "staging.csi.test"
#: The node capabilities and the CSIDriver spec of each driver.
DRIVERS: dict[str, tuple[list[str], Json]] = {
    PLAIN_DRIVER: ([], {"fsGroupPolicy": "File"}),
    STAGING_DRIVER: (["STAGE_UNSTAGE_VOLUME", "VOLUME_MOUNT_GROUP", "SINGLE_NODE_MULTI_WRITER"], {"podInfoOnMount": True}),
}
VOLUME_METHODS = ("NodeStageVolume", "NodePublishVolume", "NodeUnpublishVolume", "NodeUnstageVolume")


class CsiDriver:
    def __init__(self, name: str, protos: Protos, records: Mapping[str, PodRecord], kubelet_directory: Path) -> None:
        self.is_registered = False
        self._protos = protos
        self._records = records
        #: The pod of each volume ID. The kubelet makes up the ID of an inline volume.
        self._owners: dict[str, PodRecord] = {}
        socket = kubelet_directory / "plugins_registry" / f"{name}.sock"
        socket.parent.mkdir(parents=True, exist_ok=True)
        info = protos.encode("pluginregistration.PluginInfo", type="CSIPlugin", name=name, supported_versions=["1.0.0"])
        node_info = protos.encode("csi.v1.NodeGetInfoResponse", node_id="node")
        capabilities = [{"rpc": {"type": capability}} for capability in DRIVERS[name][0]]
        node_capabilities = protos.encode("csi.v1.NodeGetCapabilitiesResponse", capabilities=capabilities)
        services: Json = {
            "pluginregistration.Registration": {"GetInfo": lambda *_: info, "NotifyRegistrationStatus": self._notify},
            "csi.v1.Node": {
                "NodeGetInfo": lambda *_: node_info,
                "NodeGetCapabilities": lambda *_: node_capabilities,
                **{method: partial(self._change_volume, method) for method in VOLUME_METHODS},
            },
        }
        self._server = grpc.server(ThreadPoolExecutor(50))
        for service, methods in services.items():
            handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
                method: grpc.unary_unary_rpc_method_handler(handler) for method, handler in methods.items()
            }
            self._server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, handlers)])
        self._server.add_insecure_port(f"unix://{socket}")
        self._server.start()

    def stop(self) -> None:
        self._server.stop(grace=None)

    def _notify(self, data: bytes, _context: Context) -> bytes:
        self.is_registered = self._protos.decode("pluginregistration.RegistrationStatus", data).plugin_registered
        return b""

    def _change_volume(self, method: str, data: bytes, context: Context) -> bytes:
        request = self._protos.decode(f"csi.v1.{method}Request", data)
        if method in ("NodeStageVolume", "NodePublishVolume"):
            self._owners[request.volume_id] = self._records[request.volume_context["pod"]]
        with self._owners[request.volume_id].call(method, Instance("", 0), to_json(request)) as call:
            if call.failed:
                context.abort(grpc.StatusCode.INTERNAL, f"scripted failure of {method}")
            if method == "NodePublishVolume" and context.is_active():
                _mount(Path(request.target_path))
            elif method == "NodeUnpublishVolume":
                _unmount(Path(request.target_path))
        return b""


def _mount(target: Path) -> None:
    target.mkdir(exist_ok=True)
    if not os.path.ismount(target):
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "volume", target], check=True)
        (target / "file").write_text("from the driver")


def _unmount(target: Path) -> None:
    if os.path.ismount(target):
        subprocess.run(["umount", target], check=True)
    if target.exists():
        target.rmdir()
