"""The CPU time of Go's informers, for the control plane and for the clients. The clients are upstream's schedulers, which schedule nothing."""

import http.client
import json
import re
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from .cluster import JSON, MERGE_PATCH, Cluster, cpu_ms, figure
from .encodings import CHANGES, PROTOBUF

PORTS = [10271, 10272, 10273]
POD_UPDATES = re.compile(r'^scheduler_event_handling_duration_seconds_count\{event="AssignedPodUpdate"\} (\d+)$', re.MULTILINE)


@dataclass
class Scheduler:
    process: subprocess.Popen[bytes]
    port: int
    log: Path

    def get(self, path: str) -> tuple[int, str]:
        if self.process.poll() is not None:
            raise SystemExit(f"kube-scheduler has exited:\n{self.log.read_text()[-2000:]}")

        # Its certificate is self-signed, and exists only in its memory.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
        with closing(http.client.HTTPSConnection("127.0.0.1", self.port, context=tls, timeout=60)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def has_synced(self) -> bool:
        try:
            status, _ = self.get("/readyz")
        except ConnectionRefusedError:
            return False
        return status == 200

    def pod_updates(self) -> int:
        status, metrics = self.get("/metrics")
        if status != 200:
            raise SystemExit(f"kube-scheduler's metrics: {status} {metrics[:300]!r}")

        # The series appears with the first update.
        found = POD_UPDATES.search(metrics)
        return int(found[1]) if found else 0


@contextmanager
def run_scheduler(kubeconfig: Path, content_type: str, port: int) -> Iterator[Scheduler]:
    config = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": str(kubeconfig), "contentType": content_type},
        "leaderElection": {"leaderElect": False},
        "profiles": [{"schedulerName": "unused"}],
    }
    with tempfile.TemporaryDirectory() as directory:
        config_file, log = Path(directory, "config.json"), Path(directory, "log")
        config_file.write_text(json.dumps(config))
        command = ["kube-scheduler", f"--config={config_file}", "--bind-address=127.0.0.1", f"--secure-port={port}"]
        command.append("--authorization-always-allow-paths=/readyz,/metrics")

        with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                yield Scheduler(process, port, log)
            finally:
                process.kill()


def measure_changes(cluster: Cluster, name: str, schedulers: list[Scheduler]) -> None:
    pods = cluster.get(f"/api/v1/pods?limit={CHANGES}")["items"]
    pids = [scheduler.process.pid for scheduler in schedulers]
    server_before, clients_before = cluster.cpu_ms(), cpu_ms(pids)

    for pod in pods:
        path = "/api/v1/namespaces/{namespace}/pods/{name}".format(**pod["metadata"])
        cluster.send("PATCH", path, {"metadata": {"annotations": {"informed-as": name}}}, MERGE_PATCH)
    cluster.wait_for("the informers' events", lambda: all(scheduler.pod_updates() >= len(pods) for scheduler in schedulers))

    figure(f"{name}-informer-change-cpu", (cluster.cpu_ms() - server_before) / len(pods), "ms/change")
    figure(f"{name}-informer-change-cpu-of-client", (cpu_ms(pids) - clients_before) / len(pods) / len(pids), "ms/change")


def measure_encoding(cluster: Cluster, kubeconfig: Path, name: str, content_type: str) -> None:
    with ExitStack() as stack:
        before = cluster.cpu_ms()
        schedulers = [stack.enter_context(run_scheduler(kubeconfig, content_type, port)) for port in PORTS]
        cluster.wait_for("the informers' caches", lambda: all(scheduler.has_synced() for scheduler in schedulers))
        figure(f"{name}-informer-sync-cpu", (cluster.cpu_ms() - before) / len(schedulers), "ms/client")

        measure_changes(cluster, name, schedulers)


def measure(cluster: Cluster, kubeconfig: Path) -> None:
    """Needs the pods of the fleet, and kube-scheduler in PATH."""
    measure_encoding(cluster, kubeconfig, "protobuf", PROTOBUF)
    measure_encoding(cluster, kubeconfig, "json", JSON)
