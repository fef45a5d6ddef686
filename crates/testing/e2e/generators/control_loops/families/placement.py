"""Which nodes are feasible for a pod, whether it is retried when that changes, and whom it preempts."""

import json
import time
from collections.abc import Iterator
from dataclasses import replace
from random import Random

from .. import kubelet, manifests, steps
from ..api import wait_until
from ..kinds import BUDGET, NODE, POD, Json, condition_of, is_terminating, name_of
from ..scenario import Scope, Step
from ..steps import choose, some_of
from .accounting import random_budget

NODES = manifests.MAX_NODES
APPS = ["red", "green", "blue"]
MAX_RESIDENTS = 13
GPU = "test.example/gpu"
#: A retry of an unschedulable pod waits for its backoff, of which the scheduler looks at the end once a second.
RETRY_SECONDS = 2.5


def _topology_key(random: Random, scenario: str) -> str:
    """Each scenario has its own keys, so that other scenarios' nodes are in none of its domains."""
    return f"{scenario}.test.example/{random.choice(['zone', 'zone', 'host'])}"


def _add_nodes(random: Random, scenario: str, restricted: bool) -> Step:
    additions = []
    for number in range(NODES):
        labels = {f"{scenario}.test.example/host": str(number), "size": str(random.randint(1, 3))}
        labels |= some_of(random, 0.9, **{f"{scenario}.test.example/zone": random.choice("abc")})
        capacity = {"cpu": str(random.randint(2, 4)), "pods": str(random.choice([3, 9]))} | some_of(random, 0.5, **{GPU: "1"})
        taint = {
            "key": steps.TAINT_KEY,
            "value": random.choice("xy"),
            "effect": random.choice(["NoSchedule", "PreferNoSchedule"]),
        }
        spec = some_of(random, 0.15 if restricted else 0.05, taints=[taint], unschedulable=True)
        additions.append(steps.add_node(scenario, number, labels, capacity, spec))
    return steps.together(*additions)


def _pod_selector(random: Random) -> Json:
    expression = {"key": "app", "operator": random.choice(["In", "NotIn"]), "values": random.sample(APPS, 2)}
    return choose(random, [(6, manifests.selector(random.choice(APPS))), (2, {"matchExpressions": [expression]}), (1, {})])


def _affinity_terms(random: Random, scenario: str) -> Json:
    terms = []
    for _ in range(random.choice([1, 1, 2])):
        term = {"labelSelector": _pod_selector(random), "topologyKey": _topology_key(random, scenario)}
        terms.append(term | some_of(random, 0.15, **{random.choice(["matchLabelKeys", "mismatchLabelKeys"]): ["track"]}))
    return {"requiredDuringSchedulingIgnoredDuringExecution": terms}


def _spread_constraint(random: Random, scenario: str) -> Json:
    constraint = {
        "maxSkew": random.choice([1, 1, 2]),
        "topologyKey": _topology_key(random, scenario),
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": _pod_selector(random),
    }
    return constraint | some_of(
        random,
        0.2,
        minDomains=random.randint(2, 4),
        nodeAffinityPolicy="Ignore",
        nodeTaintsPolicy="Honor",
        matchLabelKeys=["track"],
    )


def _node_terms(random: Random) -> Json:
    def requirement() -> Json:
        operator = random.choice(["In", "NotIn", "Gt", "Lt", "Exists"])
        return {"key": "size", "operator": operator} | ({} if operator == "Exists" else {"values": [str(random.randint(1, 3))]})

    return {"nodeSelectorTerms": [{"matchExpressions": [requirement()]} for _ in range(random.randint(1, 2))]}


def _random_template(random: Random, scenario: str, probability: float) -> Json:
    """Each kind of constraint is present with the probability."""
    template = manifests.pod_template(scenario, random.choice(APPS), requests={"cpu": random.choice(["500m", "1", "1", "2"])})
    template["metadata"]["labels"] |= some_of(random, 0.6, track=random.choice(["old", "new"]))
    spec = template["spec"]
    container = spec["containers"][0]
    port = {"containerPort": 80, "hostPort": 80} | some_of(random, 0.3, protocol="UDP", hostIP=f"192.0.2.{random.randint(1, 2)}")
    container |= some_of(random, probability, ports=[port])
    container["resources"] |= some_of(random, probability / 2, limits={GPU: "1"})
    spec["affinity"] |= some_of(
        random, probability, podAffinity=_affinity_terms(random, scenario), podAntiAffinity=_affinity_terms(random, scenario)
    )
    spec["affinity"]["nodeAffinity"] |= some_of(
        random, probability, requiredDuringSchedulingIgnoredDuringExecution=_node_terms(random)
    )
    init_container = {"name": "init", "image": "ready:1", "resources": {"requests": {"cpu": random.choice(["1", "3"])}}}
    toleration = random.choice([{"operator": "Exists"}, {"key": steps.TAINT_KEY, "value": "x"}])
    spec |= some_of(random, probability * 1.5, topologySpreadConstraints=[_spread_constraint(random, scenario)])
    spec |= some_of(random, probability, tolerations=[toleration])
    spec |= some_of(random, probability / 2, initContainers=[init_container | some_of(random, 0.5, restartPolicy="Always")])
    return template


def _add_residents(random: Random, scenario: str, count: int, with_priorities: bool) -> Step:
    creations = []
    for number, age in enumerate(random.sample(range(100, 2000, 100), count)):
        template = _random_template(random, scenario, probability=0.15)
        template["spec"]["nodeName"] = steps.node_name(scenario, random.randrange(NODES))
        if with_priorities:
            template["spec"]["priorityClassName"] = random.choice(["low", "low", "medium", "high"])
        pod = manifests.pod(f"resident{number}", template, annotations={kubelet.AGE_ANNOTATION: str(age)})
        creations.append(steps.create(POD, pod))
    return steps.together(*creations)


def _node_for_probe(scope: Scope, template: Json, candidates: list[int]) -> int | None:
    """Schedules a pod that prefers the candidates, deletes it, and returns the number of its node."""
    probe = json.loads(json.dumps(manifests.pod("probe", template)))
    probe["spec"]["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] = manifests.prefer_nodes(
        candidates
    )
    steps.outcome(scope.create(POD, probe))
    wait_until("the probe is tried", lambda: condition_of(scope.view.get(POD, "probe") or {}, "PodScheduled"))
    node = scope.view.get(POD, "probe")["spec"].get("nodeName")
    steps.outcome(scope.delete(POD, "probe", gracePeriodSeconds=0))
    wait_until("the probe is gone", lambda: scope.view.get(POD, "probe") is None)
    return int(node.rpartition("-n")[2]) if node else None


def _find_feasible_nodes(template: Json) -> Step:
    """A scheduler does not tell its feasible nodes. Probes that prefer the nodes not yet seen find them one by one."""

    def action(scope: Scope) -> list[int]:
        candidates = list(range(NODES))
        while candidates and (number := _node_for_probe(scope, template, candidates)) in candidates:
            candidates.remove(number)
        return [number for number in range(NODES) if number not in candidates]

    return Step(f"find the feasible nodes of {json.dumps(template)}", action)


def _change_cluster(random: Random, scenario: str) -> Step:
    number = random.randrange(NODES)
    node = steps.node_name(scenario, number)
    zone = {f"{scenario}.test.example/zone": random.choice("abc")}
    change = choose(
        random,
        [
            (4, steps.delete_pod(random)),
            (1, steps.finish_pod(random, 0)),
            (2, steps.relabel_pod(random, {"app": random.choice(APPS)})),
            (2, steps.patch(NODE, node, {"metadata": {"labels": zone | {"size": str(random.randint(1, 3))}}})),
            (1, steps.patch(NODE, node, {"spec": {"unschedulable": None}})),
            (1, steps.patch(NODE, f"{node}/status", {"status": {"allocatable": {"cpu": "8"}}})),
            (1, steps.set_taint(scenario, number, steps.TAINT_KEY, random.choice([None, "NoSchedule"]))),
        ],
    )
    return replace(change, min_seconds=RETRY_SECONDS)


def feasibility(random: Random, scenario: str) -> Iterator[Step]:
    yield _add_nodes(random, scenario, restricted=True)
    yield _add_residents(random, scenario, random.randint(2, 7), with_priorities=False)
    for _ in range(4):
        yield _find_feasible_nodes(_random_template(random, scenario, probability=0.3))
    yield steps.create(POD, manifests.pod("waiting", _random_template(random, scenario, probability=0.5)))
    for _ in range(3):
        yield _change_cluster(random, scenario)


def _stop_next_terminating_pod(scope: Scope) -> bool:
    """Returns whether there was one."""
    pod = min(filter(is_terminating, scope.view.all(POD)), key=name_of, default=None)
    if pod is not None:
        kubelet.terminate(scope.cluster.api, pod)
    return pod is not None


def _stop_terminating_pods() -> Step:
    """One at a time: if several stop while the waiting pods are retried, a race decides which of those gets the capacity."""

    def action(scope: Scope) -> None:
        for _ in range(MAX_RESIDENTS):
            if not _stop_next_terminating_pod(scope):
                return
            time.sleep(RETRY_SECONDS)

    return Step("the terminating pods stop, one at a time", action)


def preemption(random: Random, scenario: str) -> Iterator[Step]:
    yield _add_nodes(random, scenario, restricted=False)
    yield _add_residents(random, scenario, random.randint(8, MAX_RESIDENTS), with_priorities=True)
    if random.random() < 0.5:
        yield steps.create(BUDGET, random_budget(random, random.choice(APPS)))
    yield steps.hold_terminations(True)
    # Preemptors of the same priority would be equally good victims, and wait for the same room.
    for number, priority in enumerate(random.sample(["medium", "high", "top", "patient"], random.randint(1, 3))):
        template = _random_template(random, scenario, probability=0.15)
        template["spec"]["priorityClassName"] = priority
        template["spec"]["containers"][0]["resources"]["requests"]["cpu"] = str(random.randint(1, 3))
        yield replace(steps.create(POD, manifests.pod(f"preemptor{number}", template)), min_seconds=RETRY_SECONDS)
        if random.random() < 0.3:
            yield _change_cluster(random, scenario)
        if random.random() < 0.5:
            yield _stop_terminating_pods()
    yield _stop_terminating_pods()
