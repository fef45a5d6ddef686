"""PersistentVolumes and PVCs that bind, are used by pods, and are deleted in any order."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random

from .. import manifests, steps
from ..kinds import POD, PVC, STORAGE_CLASS, VOLUME, Json
from ..scenario import RESTART, Step
from ..steps import choose, some_of

NODES = 2
ZONE_LABEL = "topology.kubernetes.io/zone"
MODES = [["ReadWriteOnce"], ["ReadWriteOnce"], ["ReadWriteOnce", "ReadWriteMany"], ["ReadWriteMany"], ["ReadWriteOncePod"]]
#: A volume that appears after its PVC is only noticed by the binder's periodic pass.
BINDER_PERIOD_SECONDS = 15


def _volume(random: Random, scenario: str, number: int, size: int) -> Json:
    name = f"{scenario}-v{number}"
    on_node = {"key": manifests.NODE_NUMBER_LABEL, "operator": "In", "values": [str(random.randrange(NODES))]}
    spec = {
        "accessModes": random.choice(MODES),
        "capacity": {"storage": f"{size}Gi"},
        "csi": {"driver": "static.test.example", "volumeHandle": name},
        "persistentVolumeReclaimPolicy": random.choice(["Retain", "Delete"]),
        "storageClassName": scenario,
    }
    spec |= some_of(random, 0.3, nodeAffinity={"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}})
    spec |= some_of(random, 0.1, volumeMode="Block", claimRef={"namespace": scenario, "name": f"claim{number}"})
    labels = some_of(random, 0.25, disk="fast", **{ZONE_LABEL: random.choice(["a", "b", "a__b"])})
    return {"metadata": {"name": name, "labels": labels}, "spec": spec}


def _pvc_spec(random: Random, scenario: str) -> Json:
    restrictions = some_of(
        random,
        0.12,
        selector={"matchLabels": {"disk": "fast"}},
        volumeName=f"{scenario}-v{random.randrange(3)}",
        volumeMode="Block",
    )
    storage_class = choose(random, [(4, scenario), (1, f"{scenario}-dynamic")])
    return manifests.pvc_spec(storage_class, f"{random.randint(1, 3)}Gi", random.choice(MODES), **restrictions)


def _create_pod(random: Random, scenario: str, name: str) -> Step:
    existing = {"persistentVolumeClaim": {"claimName": f"claim{random.randrange(3)}"}}
    ephemeral = {"ephemeral": {"volumeClaimTemplate": {"spec": _pvc_spec(random, scenario)}}}
    source: Json = choose(random, [(3, existing), (1, ephemeral)])
    volume = {"name": "data"} | source
    template = manifests.pod_template(scenario, name, volumes=[volume])
    # The scheduler only considers volumes that a container uses.
    template["spec"]["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    return steps.create(POD, manifests.pod(name, template))


def volumes(random: Random, scenario: str) -> Iterator[Step]:
    binding_mode = random.choice(["Immediate", "WaitForFirstConsumer"])
    static_class = {
        "metadata": {"name": scenario},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": binding_mode,
    }
    # Volumes of the same size would be equally good.
    sizes = random.sample(range(1, 6), random.randint(2, 4))
    yield steps.together(
        *(steps.add_node(scenario, number, {ZONE_LABEL: "ab"[number]}) for number in range(NODES)),
        steps.create(STORAGE_CLASS, static_class),
        steps.create_provisioning_class(f"{scenario}-dynamic", binding_mode),
        *(steps.create(VOLUME, _volume(random, scenario, number, size)) for number, size in enumerate(sizes)),
    )
    for number in range(2):
        yield steps.create(PVC, {"metadata": {"name": f"claim{number}"}, "spec": _pvc_spec(random, scenario)})
    for _ in range(random.randint(4, 8)):
        claim = f"claim{random.randrange(3)}"
        pod = f"pod{random.randrange(3)}"
        choices = [
            (2, steps.create(PVC, {"metadata": {"name": claim}, "spec": _pvc_spec(random, scenario)})),
            (5, _create_pod(random, scenario, pod)),
            (2, steps.delete(PVC, claim)),
            (1, steps.delete(VOLUME, f"{scenario}-v{random.randrange(len(sizes))}")),
            (2, steps.delete(POD, pod, random.choice(steps.DELETION_POLICIES))),
            (1, steps.finish_pod(random, 0)),
            (0.5, steps.hold_terminations(random.random() < 0.7)),
            (0.1, RESTART),
        ]
        step = choose(random, choices)
        # The scheduler checks once a second whether the volumes that it has chosen are bound.
        yield step if step is RESTART else replace(step, min_seconds=1.5, extra_patience_seconds=BINDER_PERIOD_SECONDS)
