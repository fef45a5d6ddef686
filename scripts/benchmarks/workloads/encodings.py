"""The CPU time of pod lists and watches in JSON, in protobuf, which Go clients use, and as the Tables of kubectl."""

import http.client
from concurrent.futures import ThreadPoolExecutor

from .cluster import JSON, MERGE_PATCH, Cluster, figure

PROTOBUF = "application/vnd.kubernetes.protobuf"
ENCODINGS = {"json": JSON, "protobuf": PROTOBUF, "table": "application/json;as=Table;g=meta.k8s.io;v=v1"}
LISTS = 30
WATCHERS = 20
CHANGES = 500


def read_events(watch: http.client.HTTPResponse, accept: str) -> None:
    for number in range(CHANGES):
        event = watch.read(int.from_bytes(watch.read(4))) if accept == PROTOBUF else watch.readline()
        if not event:
            raise SystemExit(f"a watch ended after {number} of {CHANGES} events")


def watch_cpu_ms(cluster: Cluster, name: str, accept: str) -> float:
    """The CPU time for changing one pod and delivering the event to all watchers."""
    pods = cluster.get(f"/api/v1/pods?limit={CHANGES}")
    paths = ["/api/v1/namespaces/{namespace}/pods/{name}".format(**pod["metadata"]) for pod in pods["items"]]
    patch = {"metadata": {"annotations": {"watched-as": name}}}
    connections = [cluster.connect() for _ in range(WATCHERS)]
    for connection in connections:
        query = f"watch=true&resourceVersion={pods['metadata']['resourceVersion']}"
        connection.request("GET", f"/api/v1/pods?{query}", headers={"Accept": accept})
    watches = [connection.getresponse() for connection in connections]
    if any(watch.status != 200 for watch in watches):
        raise SystemExit(f"a watch for {accept} was refused")
    before = cluster.cpu_ms()
    with ThreadPoolExecutor(WATCHERS) as threads:
        readers = [threads.submit(read_events, watch, accept) for watch in watches]
        for number in range(CHANGES):
            cluster.send("PATCH", paths[number % len(paths)], patch, MERGE_PATCH)
        for reader in readers:
            reader.result()
    used = cluster.cpu_ms() - before
    for connection in connections:
        connection.close()
    return used / CHANGES


def list_cpu_ms(cluster: Cluster, accept: str) -> float:
    return cluster.cpu_ms_each(LISTS, lambda _: cluster.send("GET", "/api/v1/pods", accept=accept))


def measure(cluster: Cluster) -> None:
    """Needs the pods of the fleet."""
    for name, accept in ENCODINGS.items():
        figure(f"{name}-list-cpu", list_cpu_ms(cluster, accept), "ms/list")
        figure(f"{name}-watch-cpu", watch_cpu_ms(cluster, name, accept), "ms/change")
