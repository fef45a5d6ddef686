"""Creates and deletes namespaces, workloads and CRDs with ever new names, and follows the heap, the disk and the metrics."""

import itertools
import statistics
import time
from typing import NamedTuple

from control_loops.api import Api, wait_until
from control_loops.kinds import Json

from .server import Host, Server, new_server

CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
ROUND_SECONDS = 0.5
SAMPLES = 12
# Caches, the history and the store's log need this long to reach their limits, so shorter runs check only the metrics.
MIN_SECONDS_FOR_GROWTH = 3000
MAX_GROWTH = 1.15
FLAGS = ["--history-max-size", "16Mi"]


class Sample(NamedTuple):
    heap_mib: float
    disk_mib: float
    metric_lines: int


def custom_resource_definition(group: str) -> Json:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "metadata": {"name": f"things.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }


def one_round(api: Api, name: str) -> None:
    group = f"{name}.churn.example"
    metadata = {"name": name, "labels": {"app": name}}
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": name}]}}
    deployment = {"replicas": 3, "selector": {"matchLabels": {"app": name}}, "template": template}
    service = {"selector": {"app": name}, "ports": [{"port": 80}]}
    api.require("POST", CRDS, custom_resource_definition(group))
    api.require("POST", "/api/v1/namespaces", {"metadata": metadata})
    api.require("POST", f"/apis/apps/v1/namespaces/{name}/deployments", {"metadata": metadata, "spec": deployment})
    api.require("POST", f"/api/v1/namespaces/{name}/services", {"metadata": metadata, "spec": service})
    api.require("POST", f"/api/v1/namespaces/{name}/secrets", {"metadata": metadata, "stringData": {"key": name}})
    things = f"/apis/{group}/v1/namespaces/{name}/things"
    wait_until("the CRD is served", lambda: api.send("GET", things).ok)
    api.require("POST", things, {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": metadata})
    time.sleep(ROUND_SECONDS)
    api.require("DELETE", f"/api/v1/namespaces/{name}")
    api.require("DELETE", f"{CRDS}/things.{group}")


def metrics(api: Api) -> str:
    return str(api.require("GET", "/metrics")["message"])


def measure(server: Server, api: Api) -> Sample:
    return Sample(server.heap_mib(), server.disk_mib(), metrics(api).count("\n"))


def run(host: Host, seconds: int) -> None:
    with new_server(host, 1024, FLAGS) as server:
        api = server.start()
        began, rounds, samples = time.monotonic(), itertools.count(), []
        for index in range(1, SAMPLES + 1):
            while time.monotonic() < began + seconds * index / SAMPLES:
                one_round(api, f"round-{next(rounds)}")
            samples.append(measure(server, api))
            heap, disk, lines = samples[-1]
            print(f"{time.monotonic() - began:5.0f} s: heap {heap:.0f} MiB, disk {disk:.0f} MiB, {lines} metric lines", flush=True)
        print(f"{next(rounds)} rounds")
        wait_until("the metrics of the deleted CRDs are gone", lambda: "churn.example" not in metrics(api))
    if seconds >= MIN_SECONDS_FOR_GROWTH:
        third = SAMPLES // 3
        for field, values in zip(Sample._fields, zip(*samples, strict=True), strict=True):
            middle, last = statistics.median(values[third:-third]), statistics.median(values[-third:])
            assert last <= middle * MAX_GROWTH, f"{field} grew from {middle:.0f} to {last:.0f}"
