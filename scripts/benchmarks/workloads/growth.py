"""Whether the CPU time of an operation grows with the number of objects, or faster than the size of one object."""

import json
from collections.abc import Callable

from .cluster import Cluster, Object, figure

SIZES = (400, 4000)
SAMPLE = 200
# Longer than controllers defer any work that follows a create, such as a Service's first endpoints.
SETTLE_SECONDS = 4
RBAC = "/apis/rbac.authorization.k8s.io/v1"


def by_count(cluster: Cluster, name: str, create: Callable[[int], object]) -> None:
    """The cost of the last creates before each size, with all the work that they cause and none of the earlier ones'."""
    created = 0
    for size in SIZES:
        for number in range(created, size - SAMPLE):
            create(number)
        cluster.pause(SETTLE_SECONDS)
        before = cluster.cpu_ms()
        for number in range(size - SAMPLE, size):
            create(number)
        cluster.pause(SETTLE_SECONDS)
        figure(f"{name}-at-{size}", (cluster.cpu_ms() - before) / SAMPLE, "ms")
        created = size


def bind_and_review(cluster: Cluster, number: int) -> None:
    """Creates a ClusterRoleBinding, and has a request of its user authorized."""
    user = f"user-{number}"
    role = {"kind": "ClusterRole", "name": "view"}
    binding = {"metadata": {"name": user}, "roleRef": role, "subjects": [{"kind": "User", "name": user}]}
    cluster.send("POST", f"{RBAC}/clusterrolebindings", binding)
    review = {"spec": {"user": user, "resourceAttributes": {"verb": "get", "resource": "pods"}}}
    cluster.send("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)


def create_service(cluster: Cluster, number: int) -> None:
    service = {"metadata": {"name": f"app-{number}"}, "spec": {"selector": {"app": f"app-{number}"}, "ports": [{"port": 80}]}}
    cluster.send("POST", "/api/v1/namespaces/default/services", service)


def apply_cpu_ms(cluster: Cluster, volumes: int) -> float:
    """The cost of a server-side apply that changes one of a pod template's volumes."""
    name = f"volumes-{volumes}"

    def apply(attempt: int) -> None:
        spec = {
            "containers": [{"name": "app", "image": "none"}],
            "volumes": [{"name": f"v{n}", "configMap": {"name": f"map-{n or attempt}"}} for n in range(volumes)],
        }
        template: Object = {"apiVersion": "v1", "kind": "PodTemplate", "metadata": {"name": name}, "template": {"spec": spec}}
        path = f"/api/v1/namespaces/default/podtemplates/{name}?fieldManager=bench"
        applied = json.loads(cluster.send("PATCH", path, template, "application/apply-patch+yaml"))
        if len(applied["template"]["spec"]["volumes"]) != volumes:
            raise SystemExit(f"the apply of {volumes} volumes lost some")

    return cluster.cpu_ms_each(10, apply)


def measure(cluster: Cluster) -> None:
    for volumes in (100, 1000):
        figure(f"apply-{volumes}-volumes", apply_cpu_ms(cluster, volumes), "ms")
    by_count(cluster, "binding-and-review", lambda number: bind_and_review(cluster, number))
    by_count(cluster, "service", lambda number: create_service(cluster, number))
