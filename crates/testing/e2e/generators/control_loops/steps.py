"""Steps that several families of scenarios use."""

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random
from typing import TypeVar

from . import kubelet, manifests
from .api import STRATEGIC_PATCH, ApiError, Response, wait_until
from .kinds import NODE, POD, STORAGE_CLASS, Json, Kind, is_finished, name_of, uid_of
from .scenario import Scope, Step

Choice = TypeVar("Choice")

DELETION_POLICIES = ("Background", "Foreground", "Orphan")
TAINT_KEY = "test.example/taint"
#: The pod garbage collector looks every 20 s, and gives a deleted node 40 s to come back.
POD_GC_SECONDS = 20
DELETED_NODE_SECONDS = 2 * POD_GC_SECONDS + 40
#: How long an evicted pod takes to stop.
EVICTED_POD_SECONDS = 1


def outcome(response: Response) -> int:
    """The status code, unless it shows a mistake of the generator."""
    if response.code in (400, 415, 422):
        raise ApiError(f"the generator sent an invalid request: {response.body.get('message')}")
    # A deletion is 200 or 202, depending on whether it was complete when the response was written.
    return 200 if response.ok else response.code


def together(*steps: Step) -> Step:
    """Several steps with no wait between them."""
    return Step(
        "; ".join(step.description for step in steps),
        lambda scope: [step.action(scope) for step in steps],
        min_seconds=max((step.min_seconds for step in steps), default=0),
        extra_patience_seconds=max((step.extra_patience_seconds for step in steps), default=0),
    )


def create(kind: Kind, manifest: Json) -> Step:
    return Step(f"create {kind.name} {json.dumps(manifest)}", lambda scope: outcome(scope.create(kind, manifest)))


def create_owned(kind: Kind, manifest: Json, owners: list[Json]) -> Step:
    """Each owner is a reference without a UID, whose `kind` is a `Kind`. One that does not exist gets a made-up UID."""

    def reference(scope: Scope, owner: Json) -> Json:
        found = scope.cluster.api.send("GET", owner["kind"].path(scope.name, owner["name"]))
        uid = uid_of(found.body) if found.ok else f"absent-{scope.name}-{owner['name']}"
        return owner | {"apiVersion": owner["kind"].api_version, "kind": owner["kind"].name, "uid": uid}

    def action(scope: Scope) -> int:
        metadata = manifest["metadata"] | {"ownerReferences": [reference(scope, owner) for owner in owners]}
        return outcome(scope.create(kind, manifest | {"metadata": metadata}))

    described = [owner | {"kind": owner["kind"].name} for owner in owners]
    return Step(f"create {kind.name} {json.dumps(manifest)} owned by {json.dumps(described)}", action)


def patch(kind: Kind, name: str, changes: Json) -> Step:
    return Step(f"patch {kind.name} {name} {json.dumps(changes)}", lambda scope: outcome(scope.patch(kind, name, changes)))


def delete(kind: Kind, name: str, policy: str = "Background") -> Step:
    return Step(f"delete {kind.name} {name}, {policy}", lambda scope: outcome(scope.delete(kind, name, propagationPolicy=policy)))


def remove_hold(kind: Kind, name: str) -> Step:
    """Removes the scenario's finalizer and no other."""

    def action(scope: Scope) -> object:
        thing = scope.view.get(kind, name)
        finalizers = thing["metadata"].get("finalizers", []) if thing else []
        if manifests.HOLD_FINALIZER not in finalizers:
            return None
        path = f"/metadata/finalizers/{finalizers.index(manifests.HOLD_FINALIZER)}"
        operations = [{"op": "test", "path": path, "value": manifests.HOLD_FINALIZER}, {"op": "remove", "path": path}]
        return scope.patch(kind, name, operations, "application/json-patch+json").code

    return Step(f"remove the finalizer of {kind.name} {name}", action)


def create_provisioning_class(scenario: str, binding_mode: str = "Immediate") -> Step:
    return create(
        STORAGE_CLASS, {"metadata": {"name": scenario}, "provisioner": kubelet.PROVISIONER, "volumeBindingMode": binding_mode}
    )


def node_name(scenario: str, number: int) -> str:
    return f"{scenario}-n{number}"


def add_node(scenario: str, number: int, labels: Json = None, capacity: Json = None, spec: Json = None) -> Step:
    labels = {manifests.NODE_NUMBER_LABEL: str(number)} | (labels or {})
    description = f"add node {number} with labels {labels}, capacity {capacity} and spec {spec}"
    name = node_name(scenario, number)
    return Step(description, lambda scope: outcome(scope.create(NODE, manifests.node(name, labels, capacity, spec))))


def set_taint(scenario: str, number: int, key: str, effect: str | None) -> Step:
    """Replaces or removes one taint, and keeps those of the node lifecycle controller."""

    def action(scope: Scope) -> object:
        node = scope.view.get(NODE, node_name(scenario, number))
        if node is None:
            return None
        taints = [taint for taint in node["spec"].get("taints") or [] if taint["key"] != key]
        if effect:
            taints.append({"key": key, "effect": effect})
        return outcome(scope.patch(NODE, name_of(node), {"spec": {"taints": taints}}))

    return Step(f"set the taint {key} of node {number} to {effect}", action)


def set_node_ready(scenario: str, number: int, status: str) -> Step:
    def action(scope: Scope) -> int:
        changes = {"status": {"conditions": [manifests.ready_condition(status)]}}
        return outcome(scope.patch(NODE, f"{node_name(scenario, number)}/status", changes, STRATEGIC_PATCH))

    # The node lifecycle controller looks once a second.
    return Step(f"set the Ready condition of node {number} to {status}", action, min_seconds=2.5)


def node_mishap(random: Random, scenario: str, nodes: int) -> list[Step]:
    """Something happens to a node, and may be undone."""
    number = random.choice([0, random.randrange(nodes)])
    name = node_name(scenario, number)
    # Not Unknown: the stock controller acts on that only if it has set it itself, after missed heartbeats.
    lost = set_node_ready(scenario, number, "False")
    out_of_service = set_taint(scenario, number, "node.kubernetes.io/out-of-service", "NoExecute")
    choices = [
        (4, [set_taint(scenario, number, TAINT_KEY, "NoSchedule")]),
        (4, [set_taint(scenario, number, TAINT_KEY, "NoExecute")]),
        (3, [set_taint(scenario, number, TAINT_KEY, None)]),
        (3, [patch(NODE, name, {"spec": {"unschedulable": random.random() < 0.7}})]),
        (3, [lost]),
        (3, [lost, set_node_ready(scenario, number, "True")]),
        (0.5, [lost, replace(out_of_service, min_seconds=POD_GC_SECONDS + 2)]),
        (0.5, [replace(delete(NODE, name), min_seconds=DELETED_NODE_SECONDS)]),
    ]
    return choose(random, choices)


def hold_terminations(hold: bool) -> Step:
    def action(scope: Scope) -> None:
        scope.view.holds_terminations = hold
        scope.cluster.sync_pods(scope.view)

    return Step("terminating pods hang from now on" if hold else "terminating pods stop again", action)


def on_pod(random: Random, what: str, action: Callable[[Scope, Json], object]) -> Step:
    """Acts on one live pod, if there is any."""
    choice = random.randrange(60)

    def act_on_chosen(scope: Scope) -> object:
        pods = scope.live_pods()
        return action(scope, pods[choice % len(pods)]) if pods else None

    return Step(f"{what} (choice {choice})", act_on_chosen)


def delete_pod(random: Random) -> Step:
    return on_pod(random, "delete a pod", lambda scope, pod: outcome(scope.delete(POD, name_of(pod))))


def _evict(scope: Scope, pod: Json) -> int:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name_of(pod)}}
    # A StatefulSet's pod that is back before the budget's controller has seen it go counts as disrupted for two minutes.
    held_before = scope.view.holds_terminations
    scope.view.holds_terminations = True
    result = outcome(scope.cluster.api.send("POST", POD.path(scope.name, f"{name_of(pod)}/eviction"), eviction))
    time.sleep(EVICTED_POD_SECONDS)
    hold_terminations(held_before).action(scope)
    return result


def evict_pod(random: Random) -> Step:
    return on_pod(random, "evict a pod", _evict)


def finish_pod(random: Random, exit_code: int) -> Step:
    def report_until_finished(scope: Scope, pod: Json) -> bool:
        current = scope.view.get(POD, name_of(pod))
        if current is None or uid_of(current) != uid_of(pod) or is_finished(current):
            return True
        # This has no effect if the pod has changed meanwhile.
        kubelet.finish_pod(scope.cluster.api, current, exit_code)
        return False

    def action(scope: Scope, pod: Json) -> None:
        wait_until("the pod has finished", lambda: report_until_finished(scope, pod))

    return on_pod(random, f"a pod exits with {exit_code}", action)


def make_pod_unready(random: Random) -> Step:
    def action(scope: Scope, pod: Json) -> None:
        scope.view.unready_pods.add(uid_of(pod))
        scope.cluster.sync_pods(scope.view)

    return on_pod(random, "a pod's readiness probe starts to fail", action)


def relabel_pod(random: Random, labels: dict[str, str | None]) -> Step:
    changes = {"metadata": {"labels": labels}}
    return on_pod(random, f"label a pod {labels}", lambda scope, pod: outcome(scope.patch(POD, name_of(pod), changes)))


def pod_mishap(random: Random, may_hang: bool = True) -> Step:
    return choose(
        random,
        [
            (3, delete_pod(random)),
            (4, evict_pod(random)),
            (2, finish_pod(random, random.choice([0, 1]))),
            (3, make_pod_unready(random)),
            (1, relabel_pod(random, {"app": "released"})),
            (2 if may_hang else 0, hold_terminations(random.random() < 0.7)),
        ],
    )


def choose(random: Random, weighted: Sequence[tuple[float, Choice]]) -> Choice:
    return random.choices([choice for _, choice in weighted], [weight for weight, _ in weighted])[0]


def some_of(random: Random, probability: float, **options: Json) -> Json:
    """Each option is kept with the probability."""
    return {name: value for name, value in options.items() if random.random() < probability}
