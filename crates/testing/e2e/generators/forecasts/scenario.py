"""Generates a small cluster and a change to it. Its pods select its own nodes, so that scenarios can share a control plane."""

import copy
import random
from dataclasses import dataclass, field

from control_loops import manifests
from control_loops.kinds import (
    BUDGET,
    DAEMON_SET,
    DEPLOYMENT,
    JOB,
    NAMESPACE,
    NODE,
    POD,
    QUOTA,
    SCENARIO_LABEL,
    SERVICE,
    STATEFUL_SET,
    VOLUME,
    Json,
    Kind,
    name_of,
)

ZONE = "topology.kubernetes.io/zone"
HOST = "kubernetes.io/hostname"
VERBS = ["drain", "lose", "apply", "delete", "scale"]


@dataclass
class Scenario:
    name: str
    verb: str
    objects: list[Json] = field(default_factory=list)
    #: What follows the verb, for both `skiff what-if` and kubectl.
    arguments: list[str] = field(default_factory=list)
    #: The standard input of `apply`.
    release: list[Json] = field(default_factory=list)


class Generator:
    def __init__(self, number: int, without_ties: bool) -> None:
        """`without_ties` gives one workload with plenty of capacity, so that no order of events changes the outcome."""
        self.random = random.Random(number)
        self.without_ties = without_ties
        self.scenario = Scenario(f"s{number}", VERBS[number % len(VERBS)])
        self.zones = {f"s{number}-n{index}": f"z{index % 2}" for index in range(self.random.randint(2, 4))}

    def generate(self) -> Scenario:
        objects = self.scenario.objects
        objects.append(self.manifest(NAMESPACE, self.scenario.name, {}))
        for name, zone in self.zones.items():
            cpus = 64 if self.without_ties else self.random.choice([2, 3, 4, 8])
            node = manifests.node(name, {SCENARIO_LABEL: self.scenario.name, ZONE: zone}, {"cpu": str(cpus)})
            objects.append({"apiVersion": "v1", "kind": NODE.name} | node)
        if self.complicates(0.2):
            objects.append(self.manifest(QUOTA, "team", {"hard": {"pods": str(self.random.randint(6, 12))}}))

        workloads = [self.add_workload(objects, "w0", self.random.choice([DEPLOYMENT, DEPLOYMENT, STATEFUL_SET]))]
        for index in range(0 if self.without_ties else self.random.randint(0, 3)):
            kind = self.random.choice([DEPLOYMENT, DEPLOYMENT, DEPLOYMENT, STATEFUL_SET, DAEMON_SET, JOB, POD])
            workloads.append(self.add_workload(objects, f"w{index + 1}", kind))
        self.scenario.arguments = self.change(workloads)
        return self.scenario

    def complicates(self, probability: float) -> bool:
        return self.random.random() < probability and not self.without_ties

    def manifest(self, kind: Kind, name: str, spec: Json) -> Json:
        metadata = {"name": name, "labels": {SCENARIO_LABEL: self.scenario.name, "app": name}}
        if kind.namespaced:
            metadata["namespace"] = self.scenario.name
        return {"apiVersion": kind.api_version, "kind": kind.name, "metadata": metadata, "spec": spec}

    def pod_spec(self, name: str, may_be_broken: bool) -> Json:
        image = "unready:1" if may_be_broken and self.complicates(0.07) else "ready:1"
        requests = {"cpu": self.random.choice(["100m", "500m", "500m", "1", "1500m"])}
        spec: Json = {
            "containers": [{"name": "main", "image": image, "resources": {"requests": requests}}],
            "nodeSelector": {SCENARIO_LABEL: self.scenario.name},
            "terminationGracePeriodSeconds": 2,
            "tolerations": [
                {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 2}
            ],
        }

        own = {"labelSelector": {"matchLabels": {"app": name}}}
        if self.complicates(0.15):
            terms = [own | {"topologyKey": HOST}]
            spec["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}
        elif self.complicates(0.15):
            spec["topologySpreadConstraints"] = [own | {"topologyKey": ZONE, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]
        elif self.complicates(0.1):
            spec["nodeSelector"][ZONE] = "z0"
        if self.complicates(0.25):
            spec["priorityClassName"] = self.random.choice(list(manifests.PRIORITIES))
        return spec

    def add_workload(self, objects: list[Json], name: str, kind: Kind) -> Json:
        pod = self.pod_spec(name, may_be_broken=objects is self.scenario.objects)
        selector = {"selector": {"matchLabels": {"app": name}}}
        spec: Json = {"template": {"metadata": {"labels": {"app": name}}, "spec": pod}}
        if kind is JOB:
            pod["restartPolicy"] = "Never"
            spec["backoffLimit"] = self.random.choice([0, 6])
        else:
            spec |= selector
        if kind in (DEPLOYMENT, STATEFUL_SET):
            spec["replicas"] = self.random.randint(1, 4)
        if kind is DEPLOYMENT and self.random.random() < 0.4:
            spec["strategy"] = self.random.choice([{"type": "Recreate"}, {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}])
        if kind is STATEFUL_SET and self.complicates(0.6):
            self.add_volumes(objects, name, spec)

        workload = self.manifest(kind, name, pod if kind is POD else spec)
        objects.append(workload)
        if self.random.random() < 0.7:
            objects.append(self.manifest(SERVICE, name, {"selector": {"app": name}, "ports": [{"port": 80}]}))
        if "replicas" in spec and self.random.random() < 0.5:
            limits: list[Json] = [{"maxUnavailable": 1}, {"minAvailable": 1}, {"minAvailable": 2}, {"minAvailable": "50%"}]
            objects.append(self.manifest(BUDGET, name, selector | self.random.choice(limits)))
        return workload

    def add_volumes(self, objects: list[Json], name: str, spec: Json) -> None:
        """One volume for each replica, on a node or in a zone."""
        common = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
        request = common | {"resources": {"requests": {"storage": "1Gi"}}}
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": request}]
        spec["persistentVolumeClaimRetentionPolicy"] = {"whenDeleted": self.random.choice(["Retain", "Delete"])}

        for ordinal in range(spec["replicas"]):
            node = self.random.choice(list(self.zones))
            key, value = self.random.choice([(HOST, node), (ZONE, self.zones[node])])
            term = {"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}
            volume_name = f"{self.scenario.name}-{name}-{ordinal}"
            volume = {
                "capacity": {"storage": "1Gi"},
                "claimRef": {"namespace": self.scenario.name, "name": f"data-{name}-{ordinal}"},
                "csi": {"driver": "disks.test.example", "volumeHandle": volume_name},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
                "persistentVolumeReclaimPolicy": self.random.choice(["Retain", "Delete"]),
            }
            objects.append(self.manifest(VOLUME, volume_name, common | volume))

    def change(self, workloads: list[Json]) -> list[str]:
        target = self.random.choice([workload for workload in workloads if "replicas" in workload["spec"]])
        match self.scenario.verb:
            case "drain" | "lose":
                if self.complicates(0.25):
                    return [node for node, zone in self.zones.items() if zone == "z0"]
                return [self.random.choice(list(self.zones))]
            case "scale":
                return [f"{target['kind']}/{name_of(target)}", f"--replicas={self.random.randint(0, 7)}"]
            case "delete":
                others = [thing for thing in self.scenario.objects if thing["kind"] not in (NODE.name, QUOTA.name)]
                target = self.random.choice(workloads + others)
                return [f"{target['kind']}/{name_of(target)}"]
            case _:
                if self.complicates(0.35):
                    self.add_workload(self.scenario.release, "new", self.random.choice([DEPLOYMENT, STATEFUL_SET, DAEMON_SET]))
                else:
                    updated = copy.deepcopy(target)
                    updated["spec"]["template"]["spec"] = self.pod_spec(name_of(target), may_be_broken=False)
                    updated["spec"]["template"]["spec"]["containers"][0]["image"] = "ready:2"
                    self.scenario.release.append(updated)
                return ["-f", "-"]
