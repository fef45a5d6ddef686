"""PodDisruptionBudgets over pods of all sorts of owners, and ResourceQuotas."""

from collections.abc import Iterator
from random import Random

from .. import manifests, steps
from ..kinds import (
    BUDGET,
    BUNDLE,
    CONFIG_MAP,
    DEPLOYMENT,
    POD,
    PVC,
    QUOTA,
    REPLICA_SET,
    ROLLOUT,
    SERVICE,
    STATEFUL_SET,
    Json,
    Kind,
    name_of,
)
from ..scenario import RESTART, Step
from ..steps import choose, some_of

APP = "app"


def random_budget(random: Random, app: str, name: str = "budget") -> Json:
    limit = {random.choice(["minAvailable", "maxUnavailable"]): random.choice([0, 1, 1, 2, 3, "34%", "50%", "100%"])}
    policy = some_of(random, 0.4, unhealthyPodEvictionPolicy=random.choice(["AlwaysAllow", "IfHealthyBudget"]))
    return {"metadata": {"name": name}, "spec": {"selector": manifests.selector(app)} | limit | policy}


def _pods_with_owner(random: Random, scenario: str, number: int) -> list[Step]:
    """Creates pods that the budget selects, under one of the arrangements of owners that the budget has to count."""
    name = f"part{number}"
    replicas = random.randint(1, 3)
    template = manifests.pod_template(scenario, APP, image=f"ready:{number}")
    template["metadata"]["labels"]["part"] = name
    custom_owner = [{"kind": random.choice([ROLLOUT, ROLLOUT, BUNDLE]), "name": "release", "controller": True}]
    pods = [manifests.pod(f"{name}-{index}", template) for index in range(replicas)]
    replica_set = manifests.workload(name, template, replicas=replicas)
    return choose(
        random,
        [
            (2, [steps.create(DEPLOYMENT, manifests.workload(name, template, replicas=replicas))]),
            (1, [steps.create(STATEFUL_SET, manifests.workload(name, template, replicas=replicas, serviceName=APP))]),
            (1, [steps.create(REPLICA_SET, replica_set)]),
            (3, [steps.create_owned(REPLICA_SET, replica_set, custom_owner)]),
            (2, [steps.create_owned(POD, pod, custom_owner) for pod in pods]),
            (1, [steps.create(POD, pod) for pod in pods]),
        ],
    )


def budget(random: Random, scenario: str) -> Iterator[Step]:
    owner = {"metadata": {"name": "release"}, "spec": {"replicas": random.randint(1, 6)}}
    yield steps.together(steps.add_node(scenario, 0), steps.create(ROLLOUT, owner), steps.create(BUNDLE, owner))
    for number in range(random.randint(1, 3)):
        yield steps.together(*_pods_with_owner(random, scenario, number))
    yield steps.create(BUDGET, random_budget(random, APP))
    if random.random() < 0.6:
        # Without room for replacements, evictions add up.
        yield steps.set_taint(scenario, 0, steps.TAINT_KEY, "NoSchedule")
    for _ in range(random.randint(3, 7)):
        choices = [
            (8, steps.evict_pod(random)),
            (3, steps.pod_mishap(random)),
            (0.5, steps.create(BUDGET, random_budget(random, APP, "second"))),
            (0.5, steps.delete(ROLLOUT, "release", random.choice(steps.DELETION_POLICIES))),
            (0.1, RESTART),
        ]
        yield choose(random, choices)


def _random_quota(random: Random, name: str) -> Json:
    for_pods = {"pods": str(random.randint(1, 5)), "requests.cpu": f"{random.randint(1, 8)}00m"}
    if random.random() < 0.5:
        scope = random.choice(["Terminating", "NotTerminating", "BestEffort", "NotBestEffort", "PriorityClass"])
        requirement: Json = {"scopeName": scope, "operator": "Exists"}
        if scope == "PriorityClass":
            requirement |= some_of(random, 0.7, values=["low"])
            requirement["operator"] = random.choice(["In", "NotIn"]) if "values" in requirement else "Exists"
        hard = {"pods": for_pods["pods"]} if scope == "BestEffort" else for_pods
        return {"metadata": {"name": name}, "spec": {"hard": hard, "scopeSelector": {"matchExpressions": [requirement]}}}
    others = {
        "count/pods": "4",
        "count/configmaps": "2",
        "count/bundles.test.example": "1",
        "persistentvolumeclaims": "2",
        "requests.storage": "3Gi",
        "services": "1",
    }
    return {"metadata": {"name": name}, "spec": {"hard": {"pods": for_pods["pods"]} | some_of(random, 0.5, **for_pods, **others)}}


def _create_if_absent(kind: Kind, manifest: Json) -> Step:
    """The stock server charges a quota before it finds that the name is taken, and keeps the charge for five minutes."""
    create = steps.create(kind, manifest)
    return Step(create.description, lambda scope: None if scope.view.get(kind, name_of(manifest)) else create.action(scope))


def quota(random: Random, scenario: str) -> Iterator[Step]:
    yield steps.add_node(scenario, 0)
    yield steps.create(QUOTA, _random_quota(random, "first"))
    for _ in range(random.randint(5, 10)):
        name = f"object{random.randrange(4)}"
        requests = some_of(random, 0.8, cpu=f"{random.randint(1, 3)}00m")
        spec = some_of(random, 0.3, activeDeadlineSeconds=3000, priorityClassName=random.choice(["low", "high"]))
        metadata = {"name": name} | some_of(random, 0.2, finalizers=[manifests.HOLD_FINALIZER])
        counted_kind, manifest = random.choice(
            [
                (CONFIG_MAP, {}),
                (BUNDLE, {}),
                (SERVICE, {"spec": {"clusterIP": "None"}}),
                (PVC, {"spec": manifests.pvc_spec("", size=f"{random.randint(1, 2)}Gi")}),
            ]
        )
        choices = [
            (6, _create_if_absent(POD, manifests.pod(name, manifests.pod_template(scenario, APP, requests=requests, **spec)))),
            (4, _create_if_absent(counted_kind, manifest | {"metadata": metadata})),
            (2, steps.delete(counted_kind, name)),
            (3, steps.pod_mishap(random)),
            (1, steps.create(QUOTA, _random_quota(random, "second"))),
            (1, steps.patch(QUOTA, "first", {"spec": {"hard": {"pods": str(random.randrange(6))}}})),
        ]
        yield choose(random, choices)
