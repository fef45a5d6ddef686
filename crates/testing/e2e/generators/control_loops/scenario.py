"""A scenario is a list of steps, each of which does the same in both clusters."""

from collections.abc import Callable
from dataclasses import dataclass

from .api import MERGE_PATCH, Response
from .cluster import Cluster
from .kinds import POD, SCENARIO_LABEL, Json, Kind, is_finished, is_terminating
from .summary import fields_of, identity, sort_key
from .view import View


@dataclass(frozen=True)
class Scope:
    """One scenario in one cluster. Its name is that of its namespace, and the prefix of its cluster-scoped objects."""

    cluster: Cluster
    name: str
    view: View

    def create(self, kind: Kind, manifest: Json) -> Response:
        metadata = manifest["metadata"]
        if not kind.namespaced:
            metadata = metadata | {"labels": metadata.get("labels", {}) | {SCENARIO_LABEL: self.name}}
        body = manifest | {"apiVersion": kind.api_version, "kind": kind.name, "metadata": metadata}
        return self.cluster.api.send("POST", kind.path(self.name), body)

    def patch(self, kind: Kind, name: str, patch: Json, content_type: str = MERGE_PATCH) -> Response:
        return self.cluster.api.send("PATCH", kind.path(self.name, name), patch, content_type)

    def delete(self, kind: Kind, name: str, **options: Json) -> Response:
        return self.cluster.api.send("DELETE", kind.path(self.name, name), options or None)

    def live_pods(self) -> list[Json]:
        """The scheduled pods that have not stopped, in an order that is the same in clusters that are alike."""
        pods = [pod for pod in self.view.all(POD) if pod["spec"].get("nodeName")]
        live = [pod for pod in pods if not is_terminating(pod) and not is_finished(pod)]
        return sorted(live, key=lambda pod: (sort_key(fields_of(self.view, POD, pod)), identity(POD, pod)))


@dataclass(frozen=True)
class RolloutLimits:
    """What a workload's strategy promises during a rollout, unless the workload was outside these limits before."""

    min_available: int
    max_active: int


@dataclass(frozen=True)
class Step:
    description: str
    #: Its result, such as a status code, must be the same in both clusters.
    action: Callable[[Scope], object]
    #: How long timers that the step starts may run without any visible change.
    min_seconds: float = 0
    #: How much longer than usual a controller may take, because it works periodically.
    extra_patience_seconds: float = 0
    limits: RolloutLimits | None = None
    #: Whether both clusters must create and delete pods in the same order.
    ordered: bool = False
    #: Whether it is up to a controller which nodes the step reaches, so that the pods' nodes are not compared.
    reaches_any_nodes: bool = False


def _do_nothing(_: Scope) -> None:
    pass


#: The runner does this one itself, for both clusters and all running scenarios.
RESTART = Step("kill and restart the controllers and the scheduler", _do_nothing)


def wait(seconds: float) -> Step:
    return Step(f"wait {seconds} s", _do_nothing, min_seconds=seconds)
