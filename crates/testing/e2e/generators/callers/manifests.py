"""The content of the generated objects, and the references between them that the Node authorizer follows."""

from random import Random

from differential.documents import Json

from . import kinds
from .kinds import Key, Kind

#: Every kind has objects of these names, also Node.
NAMES = ["one", "two"]
DRIVER = "driver.callers.test"
CONTAINER = {"name": "app", "image": "images.test/app:1"}
# A node may read the first three of a PV's Secrets.
CSI_SECRETS = ["nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef", "controllerPublishSecretRef"]


def merge(document: Json, patch: Json) -> Json:
    """Applies a JSON merge patch to a copy."""
    if not isinstance(patch, dict):
        return patch
    merged = dict(document) if isinstance(document, dict) else {}
    for field, value in patch.items():
        merged[field] = merge(merged.get(field), value)
    return {field: value for field, value in merged.items() if value is not None}


def uid_of(key: Key) -> str:
    """A placeholder, which each server replaces."""
    return f"@(uid {key.path})"


def pod_references(name: str) -> list[Json]:
    """Parts of a pod's spec that each refer to an object of this name."""
    named = {"name": name}
    volumes: list[Json] = [
        {"secret": {"secretName": name}},
        {"configMap": named},
        *[{"persistentVolumeClaim": {"claimName": name}}] * 4,
        {"projected": {"sources": [{"secret": named}]}},
        {"projected": {"sources": [{"configMap": named}]}},
        {"csi": {"driver": DRIVER, "nodePublishSecretRef": named}},
        {"flexVolume": {"driver": DRIVER, "secretRef": named}},
        {"azureFile": {"secretName": name, "shareName": "share"}},
    ]
    environments: list[Json] = [
        {"envFrom": [{"secretRef": named}]},
        {"envFrom": [{"configMapRef": named}]},
        {"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": name, "key": "a"}}}]},
        {"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": name, "key": "a"}}}]},
    ]
    return [
        {"imagePullSecrets": [named]},
        {"resourceClaims": [{"name": "device", "resourceClaimName": name}]},
        *({"volumes": [{"name": "data", **volume}]} for volume in volumes),
        *({"containers": [CONTAINER | environment]} for environment in environments),
        *({"initContainers": [CONTAINER | environment | {"name": "init"}]} for environment in environments),
    ]


def pod(random: Random, node: str, mark: str) -> Json:
    spec: Json = {"nodeName": node, "containers": [CONTAINER], "serviceAccountName": random.choice(NAMES)}
    spec["automountServiceAccountToken"] = False
    for _ in range(3):
        spec |= random.choice(pod_references(random.choice(NAMES)))

    # A node gets a token only for an audience that the pod mounts.
    token = {"path": "token", "audience": random.choice(["", "", "vault"])}
    spec["volumes"] = [*spec.get("volumes", []), {"name": "token", "projected": {"sources": [{"serviceAccountToken": token}]}}]

    if not node:
        # Keeps the pod from the real node. An explanation quotes the gate.
        spec["schedulingGates"] = [{"name": mark}]
    return {"spec": spec}


def content(random: Random, key: Key, mark: str) -> Json:
    """An object without its type and metadata."""
    node = key.name if key.name in NAMES else ""
    storage = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    match key.kind:
        case kinds.POD:
            return pod(random, node, mark)
        case kinds.NODE:
            condition = {"type": "Ready", "status": "False", "reason": "Generated", "message": mark}
            return {"status": {"conditions": [condition]}}
        case kinds.SECRET:
            return {"stringData": {"a": "private"}}
        case kinds.CONFIG_MAP:
            return {"data": {"a": mark}}
        case kinds.PVC:
            # Outside `alpha`, this names a PV that is bound to another PVC.
            return {"spec": {**storage, "resources": {"requests": {"storage": "1Gi"}}, "volumeName": key.name}}
        case kinds.PV:
            secret = {"namespace": "alpha-2", "name": random.choice(NAMES)}
            csi = {"driver": DRIVER, "volumeHandle": key.name, random.choice(CSI_SECRETS): secret}
            pvc = {"namespace": "alpha", "name": key.name}
            return {"spec": {**storage, "capacity": {"storage": "1Gi"}, "csi": csi, "claimRef": pvc}}
        case kinds.RESOURCE_CLAIM:
            return {"spec": {"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "a"}}]}}}
        case kinds.RESOURCE_SLICE:
            placement: Json = {"nodeName": node} if node else {"allNodes": True}
            return {"spec": {"driver": DRIVER, "pool": {"name": "a", "resourceSliceCount": 1}, **placement}}
        case kinds.ATTACHMENT:
            return {"spec": {"attacher": DRIVER, "nodeName": random.choice(NAMES), "source": {"persistentVolumeName": "one"}}}
        case kinds.CSI_NODE:
            return {"spec": {"drivers": []}}
        case kinds.SERVICE:
            return {"spec": {"clusterIP": "None", "ports": [{"port": 80}]}}
        case kinds.EVENT:
            about = Key(kinds.POD, key.namespace, random.choice(NAMES))
            involved = {"kind": "Pod", "namespace": about.namespace, "name": about.name, "uid": uid_of(about)}
            return {"involvedObject": involved, "type": "Warning", "reason": "FailedMount", "message": mark}
        case kinds.DEPLOYMENT:
            labels = {"app": key.name}
            template = {"metadata": {"labels": labels}, "spec": {"containers": [CONTAINER]}}
            return {"spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}}
        case kinds.CUSTOM_SECRET | kinds.CUSTOM_NODE:
            return {"spec": {"replicas": 0}}
    return {}


def crd(kind: Kind) -> Json:
    scale = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}
    version = {
        "name": kind.version,
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
        "subresources": {"status": {}, "scale": scale},
    }
    spec = {
        "group": kind.group,
        "names": {"plural": kind.plural, "kind": kind.name},
        "scope": "Namespaced" if kind.namespaced else "Cluster",
        "versions": [version],
    }
    return {"metadata": {"name": f"{kind.plural}.{kind.group}"}, "spec": spec}
