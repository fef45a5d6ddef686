"""Operators' load: many CRDs, custom resources under server-side apply with status updates, informers and a webhook."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TypeVar

from .cluster import Cluster, Object, RequestError, figure
from .custom_resources import Kind, read_crds, synthetic_crd
from .webhook import Webhook

CRDS = 200
# Each of these kinds has an informer and an equal share of the objects.
ACTIVE_KINDS = 50
CLIENTS = 16
CRD_PATH = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
# The garbage collector and the quota controller look for new kinds every 30 seconds. Their watches belong to the cost.
DISCOVERY_SECONDS = 35

Item = TypeVar("Item")


def evenly_spaced(items: list[Item], count: int, what: str) -> list[Item]:
    if len(items) < count:
        raise SystemExit(f"the load needs {count} {what}, and found {len(items)}")
    return [items[index * len(items) // count] for index in range(count)]


def apply(cluster: Cluster, kind: Kind, part: str, number: int) -> None:
    subresource = "/status" if part == "status" else ""
    path = f"{kind.path}/object-{number}{subresource}?fieldManager={part}-manager&force=true"
    cluster.send("PATCH", path, kind.body(part, number), "application/apply-patch+yaml")


def accepts_generated_objects(cluster: Cluster, kind: Kind, largest: int) -> bool:
    """Tries objects with the shortest and the longest strings, and with both values of the booleans."""
    try:
        for number in (1, 2, largest):
            apply(cluster, kind, "spec", number)
            apply(cluster, kind, "status", number)
    except RequestError as error:
        if error.status != 422:
            raise
        return False
    finally:
        cluster.send("DELETE", kind.path)
    return True


class Informer:
    """Lists and watches a kind, and remembers which objects it has seen with an applied status."""

    def __init__(self, cluster: Cluster, kind: Kind) -> None:
        self.cluster = cluster.with_new_connection()
        self.kind = kind
        self.with_status: set[str] = set()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def observe(self, resource: Object) -> None:
        if any(entry["manager"] == "status-manager" for entry in resource["metadata"]["managedFields"]):
            self.with_status.add(resource["metadata"]["name"])

    def run(self) -> None:
        # A server closes a watch that falls behind.
        for _ in range(100):
            listed = self.cluster.get(self.kind.path)
            for resource in listed["items"]:
                self.observe(resource)
            connection = self.cluster.connect()
            connection.request("GET", f"{self.kind.path}?watch=true&resourceVersion={listed['metadata']['resourceVersion']}")
            for line in connection.getresponse():
                event = json.loads(line)
                if event["type"] in ("ADDED", "MODIFIED"):
                    self.observe(event["object"])
            self.cluster.pause(1)

    def has_seen(self, count: int) -> bool:
        if not self.thread.is_alive():
            raise SystemExit(f"the informer of {self.kind.path} has stopped")
        return len(self.with_status) == count


def apply_all(cluster: Cluster, kinds: list[Kind], part: str, per_kind: int) -> None:
    work = [(kind, number) for number in range(1, per_kind + 1) for kind in kinds]

    def run_client(client: int) -> None:
        connected = cluster.with_new_connection()
        for kind, number in work[client::CLIENTS]:
            apply(connected, kind, part, number)

    cpu = cluster.cpu_ms()
    with ThreadPoolExecutor(CLIENTS) as threads:
        list(threads.map(run_client, range(CLIENTS)))
    figure(f"apply-{part}-cpu", (cluster.cpu_ms() - cpu) / len(work), "ms/object")


def measure(cluster: Cluster, crd_directory: Path | None, objects: int) -> None:
    crds = read_crds(crd_directory) if crd_directory else [synthetic_crd(number) for number in range(CRDS)]
    crds = evenly_spaced(crds, CRDS, "CRDs")
    per_kind = max(1, objects // ACTIVE_KINDS)
    cpu = cluster.cpu_ms()
    for crd in crds:
        cluster.send("POST", CRD_PATH, crd)
    cluster.pause(DISCOVERY_SECONDS)
    figure("crd-cpu", (cluster.cpu_ms() - cpu) / CRDS, "ms/CRD")
    figure("memory-with-crds", cluster.memory_mib("VmRSS"), "MiB")

    kinds = [kind for kind in map(Kind, crds) if kind.has_spec_and_status and accepts_generated_objects(cluster, kind, per_kind)]
    # Servers that differ in this figure were not given the same objects.
    figure("usable-kinds", len(kinds), "kinds")
    kinds = evenly_spaced(kinds, ACTIVE_KINDS, "kinds that accept generated objects")
    webhook = Webhook()
    configuration = webhook.configuration(sorted({kind.group for kind in kinds}))
    cluster.send("POST", "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", configuration)
    informers = [Informer(cluster, kind) for kind in kinds]
    cluster.pause(2)

    began = time.monotonic()
    own_cpu = time.process_time()
    apply_all(cluster, kinds, "spec", per_kind)
    apply_all(cluster, kinds, "status", per_kind)
    for informer in informers:
        cluster.wait_for(f"the events of {informer.kind.path}", partial(informer.has_seen, per_kind))
    if len(webhook.reviewed_uids) < per_kind * ACTIVE_KINDS:
        raise SystemExit(f"the webhook saw only {len(webhook.reviewed_uids)} objects")
    figure("apply-time", time.monotonic() - began, "s")
    # This process uses one core at most, so it limits a fast server's time.
    figure("apply-cpu-of-clients", time.process_time() - own_cpu, "s")
    figure("total-cpu", (cluster.cpu_ms() - cpu) / 1000, "s")
    cluster.report_peak_memory()
