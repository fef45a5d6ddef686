"""The kinds that scenarios create and compare."""

from dataclasses import dataclass
from typing import Any

Json = Any

#: Cluster-scoped objects carry the name of their scenario in this label. Other objects are in its namespace.
SCENARIO_LABEL = "test.example/scenario"


@dataclass(frozen=True)
class Kind:
    name: str
    api_version: str
    plural: str
    namespaced: bool = True

    def path(self, namespace: str | None = None, name: str | None = None) -> str:
        """The path of an object or of a collection; without a namespace, that of all namespaces."""
        path = "/api/v1" if self.api_version == "v1" else f"/apis/{self.api_version}"
        if self.namespaced and namespace:
            path += f"/namespaces/{namespace}"
        path += f"/{self.plural}"
        return f"{path}/{name}" if name else path


NAMESPACE = Kind("Namespace", "v1", "namespaces", namespaced=False)
NODE = Kind("Node", "v1", "nodes", namespaced=False)
VOLUME = Kind("PersistentVolume", "v1", "persistentvolumes", namespaced=False)
STORAGE_CLASS = Kind("StorageClass", "storage.k8s.io/v1", "storageclasses", namespaced=False)
PRIORITY_CLASS = Kind("PriorityClass", "scheduling.k8s.io/v1", "priorityclasses", namespaced=False)
CRD = Kind("CustomResourceDefinition", "apiextensions.k8s.io/v1", "customresourcedefinitions", namespaced=False)
EVENT = Kind("Event", "v1", "events")
POD = Kind("Pod", "v1", "pods")
PVC = Kind("PersistentVolumeClaim", "v1", "persistentvolumeclaims")
CONFIG_MAP = Kind("ConfigMap", "v1", "configmaps")
SERVICE = Kind("Service", "v1", "services")
SERVICE_ACCOUNT = Kind("ServiceAccount", "v1", "serviceaccounts")
ENDPOINTS = Kind("Endpoints", "v1", "endpoints")
ENDPOINT_SLICE = Kind("EndpointSlice", "discovery.k8s.io/v1", "endpointslices")
QUOTA = Kind("ResourceQuota", "v1", "resourcequotas")
DEPLOYMENT = Kind("Deployment", "apps/v1", "deployments")
REPLICA_SET = Kind("ReplicaSet", "apps/v1", "replicasets")
STATEFUL_SET = Kind("StatefulSet", "apps/v1", "statefulsets")
DAEMON_SET = Kind("DaemonSet", "apps/v1", "daemonsets")
REVISION = Kind("ControllerRevision", "apps/v1", "controllerrevisions")
JOB = Kind("Job", "batch/v1", "jobs")
BUDGET = Kind("PodDisruptionBudget", "policy/v1", "poddisruptionbudgets")
#: Custom resources that own other objects. Only the first has a scale subresource.
ROLLOUT = Kind("Rollout", "test.example/v1", "rollouts")
BUNDLE = Kind("Bundle", "test.example/v1", "bundles")

COMPARED = [
    *(NAMESPACE, NODE, VOLUME, STORAGE_CLASS, POD, PVC, CONFIG_MAP, SERVICE, SERVICE_ACCOUNT, ENDPOINTS, ENDPOINT_SLICE),
    *(QUOTA, DEPLOYMENT, REPLICA_SET, STATEFUL_SET, DAEMON_SET, REVISION, JOB, BUDGET, ROLLOUT, BUNDLE),
]


def name_of(thing: Json) -> str:
    return str(thing["metadata"]["name"])


def uid_of(thing: Json) -> str:
    return str(thing["metadata"]["uid"])


def is_terminating(thing: Json) -> bool:
    return "deletionTimestamp" in thing["metadata"]


def condition_of(thing: Json, condition_type: str) -> Json:
    """The condition, or an empty one."""
    conditions = thing.get("status", {}).get("conditions") or []
    return next((condition for condition in conditions if condition["type"] == condition_type), {})


def is_ready(thing: Json) -> bool:
    return bool(condition_of(thing, "Ready").get("status") == "True")


def is_finished(pod: Json) -> bool:
    return pod["status"]["phase"] in ("Succeeded", "Failed")
