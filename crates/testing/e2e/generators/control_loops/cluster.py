"""One side of the comparison: an API server that is already running, its controllers and scheduler, and the scripted kubelet."""

import json
import os
import queue
import signal
import subprocess
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import yaml

from . import kubelet, manifests
from .api import Api, Response, wait_until
from .kinds import (
    BUNDLE,
    COMPARED,
    CONFIG_MAP,
    CRD,
    NODE,
    POD,
    PRIORITY_CLASS,
    PVC,
    ROLLOUT,
    SCENARIO_LABEL,
    VOLUME,
    Json,
    Kind,
    condition_of,
    name_of,
)
from .view import View

CONTROLLER_FLAGS = [
    "--leader-elect=false",
    "--secure-port=0",
    "--kube-api-qps=1000",
    "--kube-api-burst=1000",
    # The scripted nodes send no heartbeats: a scenario sets the Ready condition of a lost node itself.
    "--node-monitor-grace-period=24h",
    "--node-startup-grace-period=24h",
    "--node-monitor-period=1s",
    # Scenarios share the cluster, and must not slow down each other's evictions.
    "--node-eviction-rate=1000",
    "--secondary-node-eviction-rate=1000",
    "--unhealthy-zone-threshold=1",
]
KUBELET_THREADS = 3


def connect(kubeconfig: Path) -> Api:
    """The kubeconfig must name its certificate files."""
    config = yaml.safe_load(kubeconfig.read_text())
    cluster = config["clusters"][0]["cluster"]
    user = config["users"][0]["user"]
    files = (cluster["certificate-authority"], user["client-certificate"], user["client-key"])
    return Api(cluster["server"].removeprefix("https://"), *map(Path, files))


class Cluster:
    def __init__(self, name: str, kubeconfig: Path, commands: dict[str, list[str]], directory: Path) -> None:
        """`commands` has the command lines of the `controllers` and the `scheduler`. Their logs go to the directory."""
        self.name = name
        self.api = connect(kubeconfig)
        self.views: dict[str, View] = {}
        self._directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []
        self._kubelet_work: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        scheduler_config = directory / f"{name}-scheduler.json"
        scheduler_config.write_text(json.dumps(manifests.scheduler_configuration(kubeconfig)))
        self._commands = {
            "controllers": [*commands["controllers"], f"--kubeconfig={kubeconfig}", *CONTROLLER_FLAGS],
            "scheduler": [*commands["scheduler"], f"--config={scheduler_config}", "--secure-port=0"],
        }

    def prepare(self) -> None:
        """Creates what all scenarios share, and starts the watches and the kubelet."""
        # Without one healthy node, the node lifecycle controller would take a lost node for its own partition.
        shared = [(NODE, manifests.node("healthy", labels={}))]
        shared += [(CRD, manifests.custom_resource_definition(kind, scalable=kind is ROLLOUT)) for kind in (ROLLOUT, BUNDLE)]
        shared += [(PRIORITY_CLASS, priority_class) for priority_class in manifests.priority_classes()]
        for kind, manifest in shared:
            if self.api.send("GET", kind.path(name=name_of(manifest))).code == 404:
                self.api.require("POST", kind.path(), manifest)
        wait_until("the CRDs are served", lambda: all(self.api.send("GET", kind.path()).ok for kind in (ROLLOUT, BUNDLE)))
        for kind in COMPARED:
            start_thread(partial(self._watch, kind))
        for _ in range(KUBELET_THREADS):
            start_thread(self._run_kubelet)

    def start_controllers(self) -> None:
        for component, command in self._commands.items():
            with (self._directory / f"{self.name}-{component}.log").open("ab") as log:
                self._processes.append(subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT))

    def kill_controllers(self) -> None:
        while self._processes:
            process = self._processes.pop()
            process.kill()
            process.wait()

    def wait_for_controllers(self) -> None:
        """Waits until the garbage collector, which starts last, and the scheduler have each done some work."""
        owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "absent", "uid": "absent"}
        orphan = {"metadata": {"generateName": "orphan-", "ownerReferences": [owner]}}
        orphan_path = CONFIG_MAP.path("default", name_of(self.api.require("POST", CONFIG_MAP.path("default"), orphan)))
        wait_until(f"the controllers of {self.name} run", lambda: self._send_while_running("GET", orphan_path).code == 404)
        pod = manifests.pod("unschedulable", manifests.pod_template("no-such-scenario", "unschedulable"))
        wait_until("a pod is admitted", lambda: self._send_while_running("POST", POD.path("default"), pod).ok)
        pod_path = POD.path("default", "unschedulable")
        wait_until(
            f"the scheduler of {self.name} runs",
            lambda: condition_of(self._send_while_running("GET", pod_path).body, "PodScheduled"),
        )
        self.api.require("DELETE", pod_path)

    def _send_while_running(self, method: str, path: str, body: Json = None) -> Response:
        for process in self._processes:
            if process.poll() is not None:
                raise ChildProcessError(f"{process.args!r} exited; its log is in {self._directory}")
        return self.api.send(method, path, body)

    def sync_pods(self, view: View) -> None:
        for pod in view.all(POD):
            self._kubelet_work.put(partial(kubelet.sync_pod, self.api, view, name_of(pod)))

    def _watch(self, kind: Kind) -> None:
        for event_type, thing in self.api.watch(kind.path()):
            metadata = thing["metadata"]
            view = self.views.get(metadata.get("namespace") or metadata.get("labels", {}).get(SCENARIO_LABEL))
            if view is None:
                continue
            view.record(kind, event_type, thing)
            if event_type == "DELETED":
                continue
            if kind is POD:
                self._kubelet_work.put(partial(kubelet.sync_pod, self.api, view, name_of(thing)))
            elif kind is NODE:
                self.sync_pods(view)
            elif kind is PVC:
                self._kubelet_work.put(partial(kubelet.provision, self.api, thing))
            elif kind is VOLUME:
                self._kubelet_work.put(partial(kubelet.delete_if_released, self.api, thing))

    def _run_kubelet(self) -> None:
        while True:
            self._kubelet_work.get()()


def start_thread(work: Callable[[], None]) -> None:
    """Without one of its threads a cluster would only seem to have settled, so a failure interrupts the whole run."""

    def run() -> None:
        try:
            work()
        finally:
            os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=run, daemon=True).start()
