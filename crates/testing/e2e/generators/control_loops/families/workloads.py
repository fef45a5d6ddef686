"""Deployments, StatefulSets and DaemonSets through rollouts, mishaps and deletion."""

import math
from collections.abc import Iterator
from dataclasses import replace
from random import Random

from .. import manifests, steps
from ..api import STRATEGIC_PATCH
from ..kinds import BUDGET, DAEMON_SET, DEPLOYMENT, NAMESPACE, NODE, PVC, STATEFUL_SET, Json, Kind
from ..scenario import RESTART, RolloutLimits, Scope, Step
from ..steps import choose, some_of
from .accounting import random_budget

APP = "app"
#: Revisions are ordered by their creation time, which has whole seconds.
REVISION_SPACING_SECONDS = 1.1
#: There are few images, so that some rollouts return to an earlier revision.
WORKING_IMAGES = ["ready:1", "ready:2", "ready:3", "ready:4"]
BROKEN_IMAGES = ["unready:1", "hanging:1"]
IMAGES = WORKING_IMAGES + BROKEN_IMAGES


def _template(random: Random, scenario: str) -> Json:
    tolerations = [
        {"key": f"node.kubernetes.io/{state}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}
        for state in ("not-ready", "unreachable")
    ]
    # Without them, pods stay on a lost node for five minutes, which is longer than a scenario.
    return manifests.pod_template(scenario, APP, **some_of(random, 0.6, tolerations=tolerations))


def _common_spec(random: Random) -> Json:
    return some_of(random, 0.4, revisionHistoryLimit=random.randrange(3)) | some_of(random, 0.1, minReadySeconds=500)


def _scaled(amount: int | str, replicas: int, round_up: bool) -> int:
    if isinstance(amount, int):
        return amount
    exact = int(amount.removesuffix("%")) * replicas / 100
    return math.ceil(exact) if round_up else math.floor(exact)


def _roll_out(random: Random, kind: Kind, images: list[str], limits: RolloutLimits) -> Step:
    image = random.choice(images)
    changes = {
        "metadata": {"annotations": some_of(random, 0.5, **{"kubernetes.io/change-cause": f"to {image}"})},
        "spec": {"template": {"spec": {"containers": [{"name": "main", "image": image}]}}},
    }

    def action(scope: Scope) -> int:
        return steps.outcome(scope.patch(kind, APP, changes, STRATEGIC_PATCH))

    return Step(f"set the image to {image}", action, min_seconds=REVISION_SPACING_SECONDS, limits=limits)


def _set_up(random: Random, scenario: str, nodes: int, create_workload: Step) -> Iterator[Step]:
    yield steps.together(*(steps.add_node(scenario, number, {"pool": "a"}) for number in range(nodes)))
    if random.random() < 0.4:
        yield steps.create(BUDGET, random_budget(random, APP))
    yield replace(create_workload, min_seconds=REVISION_SPACING_SECONDS)


def _mishap(random: Random, scenario: str, nodes: int, may_hang: bool = True) -> list[Step]:
    return choose(random, [(12, [steps.pod_mishap(random, may_hang)]), (6, steps.node_mishap(random, scenario, nodes)), (0.5, [RESTART])])


def _tear_down(random: Random, scenario: str, kind: Kind, create_again: Step) -> Iterator[Step]:
    if random.random() < 0.1:
        yield steps.hold_terminations(False)
        yield replace(steps.delete(NAMESPACE, scenario), min_seconds=6, extra_patience_seconds=30)
        return
    policy = random.choice(steps.DELETION_POLICIES)
    yield steps.delete(kind, APP, policy)
    yield steps.hold_terminations(False)
    if policy == "Orphan" or random.random() < 0.3:
        yield create_again


def deployment(random: Random, scenario: str) -> Iterator[Step]:
    nodes = 2
    replicas = random.randint(1, 5)
    surge: Json = random.choice([0, 1, 2, "25%", "50%"])
    unavailable: Json = random.choice([1, 2, "25%", "50%", *([0] if surge else [])])
    strategy: Json = {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}
    is_recreate = random.random() < 0.2
    if is_recreate:
        strategy = {"type": "Recreate"}
    spec = _common_spec(random) | {"replicas": replicas, "strategy": strategy}
    create = steps.create(DEPLOYMENT, manifests.workload(APP, _template(random, scenario), **spec))
    yield from _set_up(random, scenario, nodes, create)
    for _ in range(random.randint(3, 7)):
        kind_of_step = choose(random, [(4, "roll out"), (2, "scale"), (1, "pause"), (4, "mishap")])
        if kind_of_step == "roll out":
            max_surge = 0 if is_recreate else _scaled(surge, replicas, round_up=True)
            max_unavailable = replicas if is_recreate else _scaled(unavailable, replicas, round_up=False)
            # A rollout that may neither surge nor lose a pod may lose one.
            min_available = replicas - (max_unavailable if max_surge or max_unavailable else 1)
            yield _roll_out(random, DEPLOYMENT, IMAGES, RolloutLimits(min_available, max_active=replicas + max_surge))
        elif kind_of_step == "scale":
            replicas = random.randint(0, 7)
            yield steps.patch(DEPLOYMENT, APP, {"spec": {"replicas": replicas}})
        elif kind_of_step == "pause":
            pause = steps.patch(DEPLOYMENT, APP, {"spec": {"paused": random.random() < 0.6}})
            yield replace(pause, min_seconds=REVISION_SPACING_SECONDS)
        else:
            yield from _mishap(random, scenario, nodes)
    yield from _tear_down(random, scenario, DEPLOYMENT, create)


def _retention_policy(random: Random) -> Json:
    return {when: random.choice(["Retain", "Delete"]) for when in ("whenDeleted", "whenScaled")}


def stateful_set(random: Random, scenario: str) -> Iterator[Step]:
    nodes = 2
    replicas = random.randint(1, 4)
    policy = random.choice(["OrderedReady", "OrderedReady", "Parallel"])
    rolling = {"rollingUpdate": {"partition": random.choice([0, 0, 1, 2])}}
    strategy = choose(random, [(5, rolling), (1, {"type": "OnDelete"})])
    spec = _common_spec(random) | some_of(random, 0.2, ordinals={"start": random.randint(1, 2)})
    spec |= {"replicas": replicas, "serviceName": APP, "podManagementPolicy": policy, "updateStrategy": strategy}
    if random.random() < 0.6:
        metadata = {"name": "data"} | some_of(random, 0.4, labels={"tier": "disk"}, annotations={"note": "kept"})
        spec["volumeClaimTemplates"] = [{"metadata": metadata, "spec": manifests.pvc_spec(scenario)}]
        spec["persistentVolumeClaimRetentionPolicy"] = _retention_policy(random)
        yield steps.create_provisioning_class(scenario)
    template = _template(random, scenario)
    create = steps.create(STATEFUL_SET, manifests.workload(APP, template, **spec))
    is_ordered = policy == "OrderedReady"
    yield from _set_up(random, scenario, nodes, replace(create, ordered=is_ordered))
    for _ in range(random.randint(3, 7)):
        kind_of_step = choose(random, [(4, "roll out"), (2, "scale"), (3, "edit"), (4, "mishap")])
        if kind_of_step == "roll out":
            roll_out = _roll_out(random, STATEFUL_SET, IMAGES, RolloutLimits(replicas - 1, max_active=replicas))
            yield replace(roll_out, ordered=is_ordered)
        elif kind_of_step == "scale":
            replicas = random.randint(0, 5)
            scale = steps.patch(STATEFUL_SET, APP, {"spec": {"replicas": replicas}})
            yield replace(scale, ordered=is_ordered)
        elif kind_of_step == "edit":
            yield _edit_stateful_set(random)
        else:
            yield from _mishap(random, scenario, nodes)
    if is_ordered:
        # The stock controller would not adopt the PVC of a pod that is not available.
        spec.pop("persistentVolumeClaimRetentionPolicy", None)
    create_again = steps.create(STATEFUL_SET, manifests.workload(APP, template, **spec))
    yield from _tear_down(random, scenario, STATEFUL_SET, create_again)


def _change_retention(random: Random) -> Step:
    """Only while all pods are available: the stock controller leaves the old policy on the PVC of one that is not."""
    patch = steps.patch(STATEFUL_SET, APP, {"spec": {"persistentVolumeClaimRetentionPolicy": _retention_policy(random)}})

    def action(scope: Scope) -> object:
        current = scope.view.get(STATEFUL_SET, APP)
        is_available = current["status"].get("availableReplicas", 0) == current["spec"]["replicas"]
        return patch.action(scope) if is_available else None

    return Step(f"if all pods are available, {patch.description}", action)


def _edit_stateful_set(random: Random) -> Step:
    partition = {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": random.randrange(4)}}}
    return choose(
        random,
        [
            (3, steps.patch(STATEFUL_SET, APP, {"spec": partition})),
            (2, _change_retention(random)),
            (1, steps.patch(STATEFUL_SET, APP, {"spec": {"ordinals": {"start": random.randrange(3)}}})),
            (1, steps.relabel_pod(random, {"statefulset.kubernetes.io/pod-name": None})),
            (1, steps.delete(PVC, f"data-{APP}-{random.randrange(2)}")),
        ],
    )


def daemon_set(random: Random, scenario: str) -> Iterator[Step]:
    nodes = 3
    amount: Json = random.choice([1, 1, 2, "50%"])
    is_surging = random.random() < 0.4
    rolling = {"maxSurge": amount, "maxUnavailable": 0} if is_surging else {"maxUnavailable": amount}
    strategy = choose(random, [(6, {"rollingUpdate": rolling}), (1, {"type": "OnDelete"})])
    template = manifests.pod_template(scenario, APP, **some_of(random, 0.2, hostNetwork=True))
    template["spec"]["nodeSelector"] |= {"pool": "a"}
    template["spec"] |= some_of(random, 0.3, tolerations=[{"key": steps.TAINT_KEY, "operator": "Exists"}])
    create = steps.create(DAEMON_SET, manifests.workload(APP, template, updateStrategy=strategy, **_common_spec(random)))
    yield from _set_up(random, scenario, nodes, create)

    def roll_out(images: list[str]) -> Step:
        at_once = _scaled(amount, nodes, round_up=True)
        limits = RolloutLimits(nodes, nodes + at_once) if is_surging else RolloutLimits(nodes - at_once, nodes)
        return _roll_out(random, DAEMON_SET, images, limits)

    for _ in range(random.randint(3, 7)):
        kind_of_step = choose(random, [(4, "roll out"), (2, "relabel"), (1, "add"), (5, "mishap")])
        if kind_of_step == "roll out":
            yield roll_out(WORKING_IMAGES)
        elif kind_of_step == "relabel":
            node = steps.node_name(scenario, random.randrange(nodes))
            yield steps.patch(NODE, node, {"metadata": {"labels": {"pool": random.choice("abb")}}})
        elif kind_of_step == "add":
            nodes = manifests.MAX_NODES
            yield steps.add_node(scenario, nodes - 1, {"pool": "a"})
        else:
            yield from _mishap(random, scenario, nodes, may_hang=False)
    # A rollout goes through the nodes in no particular order, so one that gets stuck comes last.
    ending = [roll_out(BROKEN_IMAGES), roll_out(IMAGES)][: random.randrange(3)]
    ending += _tear_down(random, scenario, DAEMON_SET, create)
    for step in ending:
        yield replace(step, reaches_any_nodes=True)
