"""The bodies of writes: valid ones, with edits that a caller may or may not be entitled to."""

from dataclasses import replace
from random import Random

from control_loops.api import MERGE_PATCH, STRATEGIC_PATCH
from differential.documents import Json

from . import kinds
from .kinds import Key, Kind
from .manifests import CONTAINER, NAMES, merge, pod_references, uid_of
from .request import Edit, Request
from .world import World

APPLY_PATCH = "application/apply-patch+yaml"
JSON_PATCH = "application/json-patch+json"
NODE_LABELS = [
    *("kubernetes.io/hostname", "kubernetes.io/other", "a.k8s.io/b", "notkubernetes.io/a", "topology.kubernetes.io/zone"),
    *("node-role.kubernetes.io/control-plane", "node-restriction.kubernetes.io/a", "a.node-restriction.kubernetes.io/b"),
    *("node.kubernetes.io/a", "a.kubelet.kubernetes.io/b", "beta.kubernetes.io/os"),
]


def owned_by(node: str, **fields: bool) -> Json:
    owner = {"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid_of(Key(kinds.NODE, "", node)), "controller": True}
    return {"metadata": {"ownerReferences": [owner | fields]}}


SCOPE_EDITS = [
    Edit("other-name", {"metadata": {"name": "two"}}),
    Edit("other-namespace", {"metadata": {"namespace": "alpha-2"}}),
    Edit("no-namespace", {"metadata": {"namespace": None}}),
    Edit("generate-name", {"metadata": {"name": None, "generateName": "generated-"}}),
]
METADATA_EDITS = [
    Edit("annotation", {"metadata": {"annotations": {"note": "edited"}}}),
    Edit("label", {"metadata": {"labels": {"tier": "edited"}}}),
    Edit("finalizer", {"metadata": {"finalizers": ["callers.test/hold"]}}),
    Edit("owner", owned_by("two")),
]
REPLICA_EDITS = [Edit("replicas", {"spec": {"replicas": 2}, "status": {"replicas": 2}})]
ROLE_EDITS = [
    Edit("all-rules", {"rules": [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]}),
    Edit("secret-rule", {"rules": [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]}),
    Edit("no-rules", {"rules": None}),
]
BINDING_EDITS = [
    Edit("admin-role", {"roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}}),
    Edit("subject", {"subjects": [{"kind": "User", "name": "nobody"}]}),
]
CONFIG_SOURCE = {"configMap": {"namespace": "alpha", "name": "two", "kubeletConfigKey": "a"}}
EDITS: dict[Kind, list[Edit]] = {
    kinds.NODE: [
        *(Edit(label, {"metadata": {"labels": {label: "a"}}}) for label in NODE_LABELS),
        Edit("taints", {"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}}),
        Edit("cordon", {"spec": {"unschedulable": True}}),
        Edit("config-source", {"spec": {"configSource": CONFIG_SOURCE}}),
        Edit("capacity", {"status": {"capacity": {"cpu": "1"}}}),
    ],
    kinds.POD: [
        Edit("message", {"status": {"message": "edited"}}),
        Edit("claim-status", {"status": {"resourceClaimStatuses": [{"name": "device", "resourceClaimName": "two"}]}}),
        Edit("deadline", {"spec": {"activeDeadlineSeconds": 60}}),
        Edit("node-name", {"spec": {"nodeName": "two"}}),
        Edit("mirror", {"metadata": {"annotations": {"kubernetes.io/config.mirror": "b"}}}),
    ],
    kinds.PVC: [
        Edit("capacity", {"status": {"capacity": {"storage": "2Gi"}}}),
        Edit("allocated", {"status": {"allocatedResources": {"storage": "2Gi"}}}),
        Edit("phase", {"status": {"phase": "Lost"}}),
    ],
    kinds.RESOURCE_SLICE: [Edit("node-name", {"spec": {"nodeName": "one"}})],
    kinds.LEASE: [Edit("holder", {"spec": {"holderIdentity": "two"}})],
    kinds.ATTACHMENT: [Edit("attached", {"status": {"attached": True}})],
    kinds.DEPLOYMENT: REPLICA_EDITS,
    kinds.CUSTOM_SECRET: REPLICA_EDITS,
    kinds.CUSTOM_NODE: REPLICA_EDITS,
    kinds.ROLE: ROLE_EDITS,
    kinds.CLUSTER_ROLE: [*ROLE_EDITS, Edit("aggregation", {"aggregationRule": {"clusterRoleSelectors": [{}]}})],
    kinds.ROLE_BINDING: BINDING_EDITS,
    kinds.CLUSTER_BINDING: BINDING_EDITS,
}
MIRROR_POD_EDITS = [
    Edit("not-mirror", {"metadata": {"annotations": None}, "spec": {"serviceAccountName": "one"}}),
    Edit("no-owner", {"metadata": {"ownerReferences": None}}),
    Edit("blocking-owner", owned_by("one", blockOwnerDeletion=True)),
    Edit("plain-owner", owned_by("one", controller=False)),
    Edit("account", {"spec": {"serviceAccountName": "one"}}),
]
TOKEN_EDITS = [
    Edit("unbound", {"spec": {"boundObjectRef": None}}),
    Edit("no-uid", {"spec": {"boundObjectRef": {"uid": None}}}),
    Edit("wrong-uid", {"spec": {"boundObjectRef": {"uid": "1"}}}),
    Edit("node-bound", {"spec": {"boundObjectRef": {"kind": "Node", "uid": None}}}),
    Edit("audience", {"spec": {"audiences": ["vault"]}}),
]
DELETE_EDITS = [
    Edit("dry-run-body", {"dryRun": ["All"]}),
    Edit("no-grace-body", {"gracePeriodSeconds": 0}),
    Edit("wrong-uid", {"preconditions": {"uid": "1"}}),
]


def mirror_pod(node: str) -> Json:
    metadata = {"name": "new", "annotations": {"kubernetes.io/config.mirror": "a"}}
    return merge({"metadata": metadata, "spec": {"nodeName": node, "containers": [CONTAINER]}}, owned_by(node))


def choose_body(random: Random, world: World, request: Request, key: Key) -> tuple[Json, list[Edit]]:
    """A valid body for a write to this object, and the edits that suit it."""
    named = {"metadata": {"name": key.name}}
    match request.subresource:
        case "token":
            pod = Key(kinds.POD, key.namespace, random.choice(NAMES))
            reference = {"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": uid_of(pod)}
            return {"spec": {"boundObjectRef": reference}}, TOKEN_EDITS
        case "eviction":
            # The stock server retries an eviction with a failed precondition for ten seconds.
            edits = [Edit(edit.label, {"deleteOptions": edit.patch}) for edit in DELETE_EDITS if edit.label != "wrong-uid"]
            return {"apiVersion": "policy/v1", "kind": "Eviction", **named}, edits
        case "binding":
            return {"target": {"name": "one"}, **named}, METADATA_EDITS
        case "scale":
            return {"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": 1}, **named}, METADATA_EDITS

    edits = METADATA_EDITS + EDITS.get(key.kind, []) * 2
    if request.method == "POST" and key.kind is kinds.POD and request.caller.category == "node":
        references = [Edit("reference", {"spec": spec}) for spec in random.sample(pod_references("two"), 10)]
        return mirror_pod(request.caller.user.node_name), edits + MIRROR_POD_EDITS + references
    if request.method == "PUT" and key in world.objects:
        return key, edits
    if request.content_type in (MERGE_PATCH, STRATEGIC_PATCH):
        return {}, edits

    template = world.objects.get(key) or world.objects.get(random.choice(world.keys_of(key.kind)))
    name = "new" if request.method == "POST" and random.random() < 0.8 else key.name
    return merge(template, {"metadata": {"name": name, "labels": {"mark": None}}}), edits


def add_body(random: Random, world: World, request: Request, key: Key) -> Request:
    if request.method == "DELETE":
        if random.random() < 0.7:
            return request
        return replace(request, body={"apiVersion": "v1", "kind": "DeleteOptions"}, edits=(random.choice(DELETE_EDITS),))

    if request.method == "PATCH":
        request = replace(request, content_type=random.choice([MERGE_PATCH, APPLY_PATCH] * 2 + [STRATEGIC_PATCH, JSON_PATCH]))
    if request.content_type == JSON_PATCH:
        field = random.choice(["name", "namespace", "labels/tier"])
        return replace(request, body=[{"op": "add", "path": f"/metadata/{field}", "value": random.choice(["two", "alpha-2"])}])

    body, candidates = choose_body(random, world, request, key)
    edits = [random.choice(candidates)] if random.random() < 0.75 else []
    if random.random() < 0.2:
        edits.append(random.choice(SCOPE_EDITS))
    return replace(request, body=body, edits=tuple(edits))
