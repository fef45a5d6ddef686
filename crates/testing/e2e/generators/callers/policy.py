"""Compares the roles and bindings with which the servers start."""

from collections import defaultdict
from itertools import product

from differential.documents import Json
from service_network.shared import Report

from . import kinds
from .kinds import Key
from .server import Server

BUILT_IN = "labelSelector=kubernetes.io/bootstrapping"


def facts_of(item: Json) -> set[str]:
    """What a role or a binding grants, however its rules are grouped."""
    facts = {f"label {label}" for label in item["metadata"]["labels"]}
    if "aggregationRule" in item:
        # The stock server leaves the rules to a controller.
        return facts | {f"aggregates {selector}" for selector in item["aggregationRule"]["clusterRoleSelectors"]}

    for subject in item.get("subjects") or []:
        role = item["roleRef"]
        facts.add(f"{role['kind']} {role['name']} for {subject['kind']} {subject.get('namespace', '')}/{subject['name']}")

    for rule in item.get("rules") or []:
        resources = [".".join(pair).rstrip(".") for pair in product(rule.get("resources", []), rule.get("apiGroups", []))]
        if names := rule.get("resourceNames"):
            resources = [f"{resource} named {name}" for resource, name in product(resources, names)]
        targets = resources + rule.get("nonResourceURLs", [])
        facts.update(f"{target} {verb}" for target, verb in product(targets, rule["verbs"]))
    return facts


def group_verbs(facts: set[str]) -> list[str]:
    """Joins `pods get` and `pods list` into `pods get,list`."""
    verbs = defaultdict(list)
    for fact in sorted(facts):
        target, _, verb = fact.rpartition(" ")
        verbs[target].append(verb)
    return [f"{target} {','.join(names)}" for target, names in verbs.items()]


def compare_policies(skiff: Server, stock: Server, report: Report) -> None:
    """Also gives the stock server the objects that only Skiff has, so that each is reported once and not for every request."""
    for kind in kinds.RBAC_KINDS:
        ours, theirs = skiff.list_objects(kind, BUILT_IN), stock.list_objects(kind, BUILT_IN)
        for key in sorted(ours.keys() | theirs.keys()):
            title = f"{kind.name} {key.name}"
            if key not in ours:
                report.add_difference(f"policy- {title}", key.path, "absent", "present")
            elif key not in theirs:
                report.add_difference(f"policy+ {title}", key.path, sorted(facts_of(ours[key])), "absent")
                if key.namespace:
                    stock.ensure(Key(kinds.NAMESPACE, "", key.namespace))
                stock.ensure(key, ours[key] | {"metadata": {"labels": ours[key]["metadata"]["labels"]}})
            else:
                for fact in group_verbs(facts_of(ours[key]) - facts_of(theirs[key])):
                    report.add_difference(f"policy+ {title}: {fact}", key.path, "granted", "not granted")
                for fact in group_verbs(facts_of(theirs[key]) - facts_of(ours[key])):
                    report.add_difference(f"policy- {title}: {fact}", key.path, "not granted", "granted")
