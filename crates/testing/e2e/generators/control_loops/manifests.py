"""Builders of the objects that scenarios create."""

from pathlib import Path

from .kinds import SCENARIO_LABEL, Json, Kind
from .kubelet import timestamp

#: Scenarios have at most this many nodes, which the label numbers from 0.
MAX_NODES = 4
NODE_NUMBER_LABEL = "test.example/number"
HOLD_FINALIZER = "test.example/hold"
PRIORITIES = {"low": 10, "medium": 20, "high": 30, "top": 40}


def scheduler_configuration(kubeconfig: Path) -> Json:
    """Preferred node affinity outweighs all other scores, so that a pod's node does not depend on how ties are broken."""
    return {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": str(kubeconfig), "qps": 1000, "burst": 1000},
        "leaderElection": {"leaderElect": False},
        "podMaxBackoffSeconds": 1,
        "profiles": [
            {"schedulerName": "default-scheduler", "plugins": {"score": {"enabled": [{"name": "NodeAffinity", "weight": 100}]}}}
        ],
    }


def custom_resource_definition(kind: Kind, scalable: bool) -> Json:
    group, version_name = kind.api_version.split("/")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version: Json = {"name": version_name, "served": True, "storage": True, "schema": schema}
    if scalable:
        version["subresources"] = {"scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}}
    names = {"plural": kind.plural, "kind": kind.name}
    return {
        "metadata": {"name": f"{kind.plural}.{group}"},
        "spec": {"group": group, "scope": "Namespaced", "names": names, "versions": [version]},
    }


def priority_classes() -> list[Json]:
    classes: list[Json] = [{"metadata": {"name": name}, "value": value} for name, value in PRIORITIES.items()]
    return [*classes, {"metadata": {"name": "patient"}, "value": 50, "preemptionPolicy": "Never"}]


def ready_condition(status: str) -> Json:
    now = timestamp()
    return {"type": "Ready", "status": status, "reason": "Scripted", "lastHeartbeatTime": now, "lastTransitionTime": now}


def node(name: str, labels: dict[str, str], capacity: Json = None, spec: Json = None) -> Json:
    capacity = {"cpu": "64", "memory": "64Gi", "pods": "110"} | (capacity or {})
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name} | labels},
        "spec": spec or {},
        "status": {"capacity": capacity, "allocatable": capacity, "conditions": [ready_condition("True")]},
    }


def prefer_nodes(numbers: list[int]) -> Json:
    """Preferred node affinity terms, for nodes in descending order of preference."""
    return [
        {
            "weight": 100 - 25 * rank,
            "preference": {"matchExpressions": [{"key": NODE_NUMBER_LABEL, "operator": "In", "values": [str(number)]}]},
        }
        for rank, number in enumerate(numbers)
    ]


def pod_template(scenario: str, app: str, image: str = "ready:1", requests: Json = None, **spec: Json) -> Json:
    """A template whose pods run on the scenario's feasible node with the lowest number."""
    container = {"name": "main", "image": image, "resources": {"requests": requests or {}}}
    preferences = prefer_nodes(list(range(MAX_NODES)))
    defaults = {
        "containers": [container],
        "automountServiceAccountToken": False,
        "nodeSelector": {SCENARIO_LABEL: scenario},
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferences}},
    }
    return {"metadata": {"labels": {"app": app}}, "spec": defaults | spec}


def pod(name: str, template: Json, **metadata: Json) -> Json:
    return {"metadata": template["metadata"] | {"name": name} | metadata, "spec": template["spec"]}


def selector(app: str) -> Json:
    return {"matchLabels": {"app": app}}


def workload(name: str, template: Json, **spec: Json) -> Json:
    """A Deployment, ReplicaSet, StatefulSet or DaemonSet."""
    return {
        "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": template["metadata"]["labels"]}, "template": template} | spec,
    }


def pvc_spec(storage_class: str, size: str = "1Gi", modes: list[str] | None = None, **spec: Json) -> Json:
    resources = {"requests": {"storage": size}}
    return {"accessModes": modes or ["ReadWriteOnce"], "storageClassName": storage_class, "resources": resources} | spec
