"""Applications as Helm charts write them: a Deployment with a ConfigMap, a Service and a PodDisruptionBudget each."""

import math
import re
import time
from collections import defaultdict
from collections.abc import Callable
from datetime import datetime

from .cluster import MERGE_PATCH, Cluster, Object, cpu_ms, figure

APPS_PER_NAMESPACE = 100


def pod_spec(name: str, selector: Object) -> Object:
    probe = {"httpGet": {"path": "/health", "port": "http"}}
    container = {
        "name": "app",
        "image": f"example.test/{name}:1",
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": [{"name": f"SETTING_{number}", "value": f"value-{number}-{name}"} for number in range(12)],
        "readinessProbe": probe,
        "livenessProbe": probe,
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
        "volumeMounts": [{"name": "config", "mountPath": "/etc/app"}],
    }
    term = {"weight": 1, "podAffinityTerm": {"labelSelector": selector, "topologyKey": "kubernetes.io/hostname"}}
    return {
        "containers": [container],
        "volumes": [{"name": "config", "configMap": {"name": name}}],
        "terminationGracePeriodSeconds": 1,
        "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}},
    }


def namespace(app: int) -> str:
    return f"team-{app // APPS_PER_NAMESPACE}"


def deployment_path(app: int) -> str:
    return f"/apis/apps/v1/namespaces/{namespace(app)}/deployments/app-{app}"


def create(cluster: Cluster, app: int, replicas: int) -> None:
    if app % APPS_PER_NAMESPACE == 0:
        cluster.send("POST", "/api/v1/namespaces", {"metadata": {"name": namespace(app)}})
    name = f"app-{app}"
    labels = {"app.kubernetes.io/instance": "prod", "app.kubernetes.io/name": name}
    selector = {"matchLabels": labels}
    template = {"metadata": {"labels": labels}, "spec": pod_spec(name, selector)}
    objects: list[tuple[str, str, Object]] = [
        ("api/v1", "configmaps", {"data": {"config": "x" * 500}}),
        ("api/v1", "services", {"spec": {"selector": labels, "ports": [{"port": 80, "targetPort": "http"}]}}),
        ("apis/policy/v1", "poddisruptionbudgets", {"spec": {"selector": selector, "maxUnavailable": 1}}),
        ("apis/apps/v1", "deployments", {"spec": {"replicas": replicas, "selector": selector, "template": template}}),
    ]
    for group, resource, fields in objects:
        body = {"metadata": {"name": name, "labels": labels}, **fields}
        cluster.send("POST", f"/{group}/namespaces/{namespace(app)}/{resource}", body)


def revision(cluster: Cluster) -> int:
    """The store's revision, which counts its writes."""
    return int(cluster.get("/api/v1/namespaces?limit=1")["metadata"]["resourceVersion"])


def rollout(cluster: Cluster, name: str, apps: range, replicas: int, change: Callable[[int], object]) -> None:
    """Changes every application, and reports the cost until all its replicas are new and available."""
    pending = list(apps)

    def is_complete(app: int) -> bool:
        deployment = cluster.get(deployment_path(app))
        status = deployment["status"]
        counts = {status.get(count) for count in ("replicas", "updatedReplicas", "availableReplicas")}
        return status.get("observedGeneration") == deployment["metadata"]["generation"] and counts == {replicas}

    def all_complete() -> bool:
        while pending and is_complete(pending[-1]):
            pending.pop()
        return not pending

    first_revision = revision(cluster)
    began = time.monotonic()
    cpu = cluster.cpu_ms()
    etcd_cpu = cpu_ms(cluster.etcd_pids)
    for app in apps:
        change(app)
    cluster.wait_for(f"the {name} to complete", all_complete)
    figure(f"{name}-time", time.monotonic() - began, "s")
    # Endpoints, budgets and terminating pods follow the Deployments, and belong to the cost.
    cluster.pause(2)
    pods = len(apps) * replicas
    figure(f"{name}-cpu", (cluster.cpu_ms() - cpu) / pods, "ms/pod")
    if cluster.etcd_pids:
        figure(f"{name}-cpu-of-etcd", (cpu_ms(cluster.etcd_pids) - etcd_cpu) / pods, "ms/pod")
    figure(f"{name}-writes", (revision(cluster) - first_revision) / pods, "writes/pod")


def slowest_p99(metrics: str) -> float:
    """The bucket that holds the p99 of the slowest kind of single-object call, which upstream's SLO limits to 1 s."""
    calls: dict[str, dict[float, float]] = defaultdict(dict)
    for text, count in re.findall(r"^apiserver_request_duration_seconds_bucket\{(.*)\} (\S+)$", metrics, re.MULTILINE):
        labels = dict(re.findall(r'(\w+)="(.*?)"', text))
        bound = float(labels.pop("le"))
        if labels["scope"] == "resource" and labels["verb"] not in ("WATCH", "CONNECT"):
            calls[str(labels)][bound] = float(count)
    frequent = [buckets for buckets in calls.values() if buckets[math.inf] >= 100]
    return max(min(bound for bound, count in buckets.items() if count >= 0.99 * buckets[math.inf]) for buckets in frequent)


def roll(cluster: Cluster, apps: range, replicas: int) -> None:
    patch = {"spec": {"template": {"metadata": {"annotations": {"round": "2"}}}}}
    rollout(cluster, "roll", apps, replicas, lambda app: cluster.send("PATCH", deployment_path(app), patch, MERGE_PATCH))


def report_heartbeats(cluster: Cluster) -> None:
    """What nodes cost without pods, over two intervals of their Leases. The figures per pod include it."""
    cpu = cluster.cpu_ms()
    cluster.pause(20)
    figure("heartbeat-cpu", (cluster.cpu_ms() - cpu) / 20, "ms/s")


def deploy_in_steps(cluster: Cluster, apps: int, replicas: int, roll_every: int) -> None:
    """Deploys a tenth of the applications at a time, so that a run shows how far it came, and then rolls some."""
    step = math.ceil(apps / 10)
    for first in range(0, apps, step):
        some = range(first, min(first + step, apps))
        name = f"up-to-{some.stop * replicas}-pods"
        rollout(cluster, name, some, replicas, lambda app: create(cluster, app, replicas))
        figure(f"{name}-resident", cluster.memory_mib("VmRSS"), "MiB")
    roll(cluster, range(0, apps, roll_every), replicas)
    report_peaks(cluster)


def deploy_and_roll(cluster: Cluster, apps: int, replicas: int, roll_every: int) -> None:
    rollout(cluster, "deploy", range(apps), replicas, lambda app: create(cluster, app, replicas))
    roll(cluster, range(0, apps, roll_every), replicas)
    report_peaks(cluster)


def report_peaks(cluster: Cluster) -> None:
    cluster.report_peak_memory()
    figure("slowest-p99", slowest_p99(cluster.send("GET", "/metrics", accept="text/plain").decode()), "s")


def memory_at_rest(cluster: Cluster, apps: int, replicas: int) -> None:
    """Resident memory a minute after deploying the first namespace, and a minute after deploying the rest."""
    resident = []
    for some in (range(APPS_PER_NAMESPACE), range(APPS_PER_NAMESPACE, apps)):
        rollout(cluster, f"up-to-{some.stop}-apps", some, replicas, lambda app: create(cluster, app, replicas))
        cluster.pause(60)
        resident.append(cluster.memory_mib("VmRSS"))
        figure(f"up-to-{some.stop}-apps-resident", resident[-1], "MiB")
    further_pods = (apps - APPS_PER_NAMESPACE) * replicas
    figure("each-further-pod", (resident[1] - resident[0]) * 2**20 / 1000 / further_pods, "kB")


def reconnect(cluster: Cluster, since: float, ready_at: float, nodes_pid: int) -> None:
    """Waits until every node has renewed its Lease after a restart, and then for longer than a node's grace period."""

    refused = 0

    def all_renewed() -> bool:
        nonlocal refused
        try:
            leases = cluster.get("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases")["items"]
        except ConnectionResetError:
            # A busy server closes connections whose handshake it cannot start in time.
            refused += 1
            cluster.connection.close()
            return False
        return min(datetime.fromisoformat(lease["spec"]["renewTime"]).timestamp() for lease in leases) > since

    began = time.time()
    figure("restart-until-ready", ready_at - since, "s")
    figure("restart-until-readyz-takes-under-a-second", began - since, "s")
    server_cpu, nodes_cpu = cluster.cpu_ms(), cpu_ms([nodes_pid])
    cluster.wait_for("all nodes to renew their Leases", all_renewed, interval=2)
    figure("restart-until-all-nodes-renew", time.time() - since, "s")
    figure("restart-refused-admin-connections", refused, "connections")

    # The hollow nodes share one thread. If that is busy all the time, it is what limits the recovery.
    elapsed_ms = (time.time() - began) * 1000
    figure("restart-load-of-control-plane", (cluster.cpu_ms() - server_cpu) / elapsed_ms, "cores")
    figure("restart-load-of-hollow-nodes", (cpu_ms([nodes_pid]) - nodes_cpu) / elapsed_ms, "cores")

    # The controllers and the scheduler work again once they have listed all pods.
    replicas = cluster.get(deployment_path(0))["spec"]["replicas"] + 1
    cluster.send("PATCH", deployment_path(0), {"spec": {"replicas": replicas}}, MERGE_PATCH)
    cluster.wait_for("a new pod", lambda: cluster.get(deployment_path(0))["status"].get("availableReplicas") == replicas)
    figure("restart-until-a-new-pod-runs", time.time() - since, "s")
    cluster.pause(60)
    figure("restart-peak-memory", cluster.memory_mib("VmHWM"), "MiB")
