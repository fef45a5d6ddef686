"""One side of the comparison: a kubelet with its runtime, CRI proxy and CSI drivers, and the records of its pods."""

import base64
import json
import os
import shutil
import subprocess
import threading
from dataclasses import dataclass
from pathlib import Path

import grpc
from control_loops.api import Api, wait_until
from control_loops.kinds import Json

from .cri_proxy import IMAGE_SERVICE, RUNTIME_SERVICE, CriProxy
from .csi_driver import DRIVERS, CsiDriver
from .images import IMAGE_CONFIGS, REGISTRY
from .protos import Protos
from .record import Fault, PodRecord

#: Stands for the node's name in manifests and in what is compared. Its namespace, directory and cgroup have that name too.
NODE_PLACEHOLDER = "NODE-NAME"
#: A tmpfs of the test's machine.
BASE_DIRECTORY = Path("/run")
NODE_ADDRESS = "172.30.0.2"
RESOLV_CONF = "nameserver 192.0.2.53\nnameserver 192.0.2.54\nsearch corp.test lab.test\noptions timeout:2 ndots:1\n"
CNI_CONFIG = {"cniVersion": "0.3.1", "name": "pods", "plugins": [{"type": "address-only"}]}


@dataclass(frozen=True)
class NodeSettings:
    name: str
    kubelet_command: list[str]
    #: Fields of the KubeletConfiguration that only this kubelet gets.
    extra_config: Json
    #: Where the kubelet keeps `pods` and `plugins_registry`, below its root directory.
    state_subdirectory: str
    runtime_command: str
    cgroup_root: str
    kubeconfig: Path
    logs: Path


def _encoded(values: dict[str, str]) -> dict[str, str]:
    return {key: base64.b64encode(value.encode()).decode() for key, value in values.items()}


def _shared_objects() -> list[tuple[str, Json]]:
    """What generated pods refer to, by resource. No controller runs, so that includes the default ServiceAccount."""
    docker_config = json.dumps({"auths": {REGISTRY: {"username": "puller", "password": "made-up"}}})
    service_ports = [{"name": "http", "port": 80}, {"name": "dns-udp", "port": 53, "protocol": "UDP"}]
    return [
        ("serviceaccounts", {"metadata": {"name": "default"}}),
        ("configmaps", {"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": "a certificate"}}),
        ("configmaps", {"metadata": {"name": "settings"}, "data": {"COLOUR": "blue", "a.b-c": "$(COLOUR)", "1st": ""}}),
        ("secrets", {"metadata": {"name": "passwords"}, "data": _encoded({"COLOUR": "red", "word": "sésame\n"})}),
        ("secrets", {
            "metadata": {"name": "registry"},
            "type": "kubernetes.io/dockerconfigjson",
            "data": _encoded({".dockerconfigjson": docker_config}),
        }),
        ("services", {"metadata": {"name": "my-web"}, "spec": {"ports": service_ports}}),
        ("services", {"metadata": {"name": "headless"}, "spec": {"clusterIP": "None", "ports": service_ports}}),
    ]


class Node:
    def __init__(self, settings: NodeSettings, api: Api, protos: Protos, image_archive: bytes) -> None:
        self.settings = settings
        self.name = settings.name
        self.api = api
        self.records: dict[str, PodRecord] = {}
        self.directory = BASE_DIRECTORY / self.name
        self.kubelet_directory = self.directory / "kubelet" / settings.state_subdirectory
        self.namespace_path = f"/api/v1/namespaces/{self.name}"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._write_files(image_archive)
        self.proxy = CriProxy(protos, self.records, self.directory / "proxy.sock", self.directory / "runtime/cri.sock")
        self._drivers = [CsiDriver(name, protos, self.records, self.kubelet_directory) for name in DRIVERS]
        api.require("POST", "/api/v1/namespaces", {"metadata": {"name": self.name}})
        for resource, manifest in _shared_objects():
            api.require("POST", f"{self.namespace_path}/{resource}", manifest)
        self._watch = threading.Thread(target=self._watch_pods, daemon=True)
        self._watch.start()

    def _write_files(self, image_archive: bytes) -> None:
        cni = self.directory / "runtime/cni"
        cni.mkdir(parents=True)
        (cni / "pods.conflist").write_text(json.dumps(CNI_CONFIG))
        for plugin in ("address-only", "loopback"):
            shutil.copy(Path(__file__).with_name("cni_plugin.sh"), cni / plugin)
        (self.directory / "runtime/images.tar").write_bytes(image_archive)
        (self.directory / "resolv.conf").write_text(RESOLV_CONF)
        config = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "cgroupRoot": self.settings.cgroup_root,
            "clusterDNS": ["10.43.0.10"],
            "clusterDomain": "cluster.local",
            "containerRuntimeEndpoint": f"unix://{self.directory}/proxy.sock",
            "crashLoopBackOff": {"maxContainerRestartPeriod": "1s"},
            "enableServer": False,
            # No disk thresholds: after a restart, the stock kubelet may report pressure on these tmpfs mounts.
            "evictionHard": {"memory.available": "1Mi"},
            "failSwapOn": False,
            "healthzPort": 0,
            "makeIPTablesUtilChains": False,
            # With more, the stock kubelet of 1.36 panics.
            "maxParallelImagePulls": 31,
            "maxPods": 250,
            "memorySwap": {"swapBehavior": "NoSwap"},
            "podCIDR": "10.42.0.0/16",
            "podLogsDir": f"{self.directory}/logs/pods",
            "podPidsLimit": 500,
            "registryPullQPS": 0,
            "resolvConf": f"{self.directory}/resolv.conf",
            "serializeImagePulls": False,
            "systemReserved": {"memory": "100Mi"},
            **self.settings.extra_config,
        }
        (self.directory / "kubelet.json").write_text(json.dumps(config))
        # The stock kubelet wants its cgroup root in every hierarchy.
        for processes in [*Path("/sys/fs/cgroup").glob("cgroup.procs")] or Path("/sys/fs/cgroup").glob("*/cgroup.procs"):
            Path(f"{processes.parent}{self.settings.cgroup_root}").mkdir(exist_ok=True)

    def _watch_pods(self) -> None:
        for event, pod in self.api.watch(f"{self.namespace_path}/pods"):
            self.records[pod["metadata"]["name"]].observe(pod, is_gone=event == "DELETED")

    def _start(self, program: str, command: list[str]) -> None:
        with (self.settings.logs / f"{self.name}-{program}.log").open("ab") as log:
            # The kernel may share CPU time by session. A starved stock kubelet does little but its housekeeping.
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        self._processes[program] = process

    def start_runtime(self) -> None:
        # On a busy machine, work then queues in the runtime, where the proxy sees that a call is under way.
        self._start("runtime", ["sh", "-c", f"exec nice -n 5 {self.settings.runtime_command} {self.directory}/runtime"])
        wait_until(f"the runtime of {self.name} has its images and its network", self._is_runtime_ready)

    def _is_runtime_ready(self) -> bool:
        self.check_processes()
        try:
            conditions = self.proxy.query(f"{RUNTIME_SERVICE}Status").status.conditions
            images = self.proxy.query(f"{IMAGE_SERVICE}ListImages").images
        except grpc.RpcError:
            return False
        ready = {condition.type for condition in conditions if condition.status}
        tags = {tag for image in images for tag in image.repo_tags}
        return ready >= {"RuntimeReady", "NetworkReady"} and tags >= IMAGE_CONFIGS.keys()

    def use_default_backoff(self) -> None:
        """Takes effect at the kubelet's next start."""
        path = self.directory / "kubelet.json"
        config = json.loads(path.read_text())
        del config["crashLoopBackOff"]
        path.write_text(json.dumps(config))

    def start_kubelet(self) -> None:
        for driver in self._drivers:
            driver.is_registered = False
        self._start("kubelet", [
            *self.settings.kubelet_command,
            f"--config={self.directory}/kubelet.json",
            f"--kubeconfig={self.settings.kubeconfig}",
            f"--hostname-override={self.name}",
            f"--node-ip={NODE_ADDRESS}",
            f"--root-dir={self.directory}/kubelet",
            f"--cert-dir={self.directory}/certificates",
        ])

    def is_kubelet_ready(self) -> bool:
        self.check_processes()
        return all(driver.is_registered for driver in self._drivers)

    def kill(self, program: str) -> None:
        process = self._processes.pop(program)
        process.kill()
        process.wait()

    def check_processes(self) -> None:
        if not self._watch.is_alive():
            raise ChildProcessError(f"the watch of the pods of {self.name} has ended")
        for program, process in list(self._processes.items()):
            if process.poll() is not None and program in self._processes:
                raise ChildProcessError(f"the {program} of {self.name} has exited; see its log in {self.settings.logs}")

    def stop(self) -> None:
        for program in list(self._processes):
            self.kill(program)
        self.proxy.stop()
        for driver in self._drivers:
            driver.stop()

    def localize(self, manifest: Json) -> Json:
        return json.loads(json.dumps(manifest).replace(NODE_PLACEHOLDER, self.name))

    def add_record(self, pod: str, faults: list[Fault], listening_containers: list[str]) -> PodRecord:
        record = PodRecord(pod, self.directory / "control" / pod, faults)
        record.control_directory.mkdir(parents=True)
        for container in listening_containers:
            os.mkfifo(record.control_directory / container)
            (record.control_directory / container).chmod(0o666)
        self.records[pod] = record
        return record
