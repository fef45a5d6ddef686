"""Graphs of owners and dependents of built-in and custom kinds, with finalizers, deleted under each policy."""

from collections.abc import Iterator
from random import Random

from .. import manifests, steps
from ..kinds import BUNDLE, CONFIG_MAP, POD, ROLLOUT, Json
from ..scenario import RESTART, Step
from ..steps import choose, some_of


def ownership(random: Random, scenario: str) -> Iterator[Step]:
    graph: list[Json] = []
    creations = [steps.add_node(scenario, 0)]
    for number in range(random.randint(3, 7)):
        kind = random.choice([CONFIG_MAP, CONFIG_MAP, BUNDLE, ROLLOUT, POD])
        name = f"object{number}"
        manifest: Json = (
            manifests.pod(name, manifests.pod_template(scenario, name)) if kind is POD else {"metadata": {"name": name}}
        )
        manifest["metadata"] |= some_of(random, 0.25, finalizers=[manifests.HOLD_FINALIZER])
        owners = random.sample(graph, min(len(graph), random.choice([0, 1, 1, 1, 2])))
        if owners and random.random() < 0.1:
            owners.append({"kind": BUNDLE, "name": "never-created"})
        references = [owner | some_of(random, 0.6, blockOwnerDeletion=True) for owner in owners]
        creations.append(steps.create_owned(kind, manifest, references))
        graph.append({"kind": kind, "name": name})
    yield steps.together(*creations)
    for _ in range(random.randint(3, 7)):
        # Early objects own the most.
        target = graph[min(random.randrange(len(graph)), random.randrange(len(graph)))]
        any_object = random.choice(graph)
        choices = [
            (6, steps.delete(target["kind"], target["name"], random.choice(steps.DELETION_POLICIES))),
            (3, steps.remove_hold(any_object["kind"], any_object["name"])),
            (1, steps.patch(any_object["kind"], any_object["name"], {"metadata": {"ownerReferences": None}})),
            (1, steps.hold_terminations(random.random() < 0.7)),
            (0.1, RESTART),
        ]
        yield choose(random, choices)
    yield steps.hold_terminations(False)
    for thing in graph:
        yield steps.remove_hold(thing["kind"], thing["name"])
