"""A scripted kubelet for all nodes of a cluster, and a scripted CSI provisioner.

A pod's image says how it behaves: `ready:N` becomes ready, `unready:N` runs and never does, and `hanging:N` stays pending.
"""

import time

from .api import STRATEGIC_PATCH, Api, ApiError, Response
from .kinds import NODE, POD, SCENARIO_LABEL, VOLUME, Json, is_finished, is_ready, is_terminating, name_of, uid_of
from .view import View

PROVISIONER = "provisioner.test.example"
PROVISIONER_ANNOTATION = "volume.kubernetes.io/storage-provisioner"
#: How many seconds ago the pod claims to have started. Preemption prefers younger victims.
AGE_ANNOTATION = "test.example/age"


def timestamp(seconds_ago: float = 0) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - seconds_ago))


def image_of(pod_or_template: Json) -> str:
    return str(pod_or_template["spec"]["containers"][0]["image"])


def sync_pod(api: Api, view: View, name: str) -> None:
    pod = view.get(POD, name)
    if pod is None:
        return
    node = view.get(NODE, pod["spec"].get("nodeName", ""))
    # A node that is not ready stands for a machine that is lost.
    if node is None or not is_ready(node):
        return
    if is_terminating(pod):
        if not view.holds_terminations:
            terminate(api, pod)
        return
    behaviour = image_of(pod).split(":")[0]
    if is_finished(pod) or behaviour == "hanging":
        return
    should_be_ready = behaviour == "ready" and uid_of(pod) not in view.unready_pods
    if pod["status"]["phase"] == "Pending" or is_ready(pod) != should_be_ready:
        report_status(api, pod, "Running", should_be_ready, {"running": {"startedAt": timestamp()}})


def finish_pod(api: Api, pod: Json, exit_code: int) -> None:
    # A Job's backoff counts from the time of the failure, so one that is long past does not slow the scenario down.
    long_ago = timestamp(seconds_ago=3600)
    terminated = {"exitCode": exit_code, "startedAt": long_ago, "finishedAt": long_ago}
    report_status(api, pod, "Failed" if exit_code else "Succeeded", False, {"terminated": terminated})


def terminate(api: Api, pod: Json) -> None:
    if not is_finished(pod):
        finish_pod(api, pod, exit_code=143)
    if pod["metadata"].get("deletionGracePeriodSeconds"):
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid_of(pod)}}
        _check(api.send("DELETE", POD.path(pod["metadata"]["namespace"], name_of(pod)), options))


def report_status(api: Api, pod: Json, phase: str, ready: bool, state: Json) -> None:
    number = int(uid_of(pod)[:6], 16)
    address = f"10.{64 + (number >> 16) % 64}.{(number >> 8) % 256}.{number % 256}"
    age = int(pod["metadata"].get("annotations", {}).get(AGE_ANNOTATION, 0))
    container = {"name": "main", "image": image_of(pod), "imageID": "", "ready": ready, "restartCount": 0, "state": state}
    status = {
        "phase": phase,
        "conditions": [{"type": "Ready", "status": str(ready), "lastTransitionTime": timestamp()}],
        "containerStatuses": [container],
        "startTime": pod["status"].get("startTime") or timestamp(age),
        "podIP": address,
        "podIPs": [{"ip": address}],
    }
    if phase != "Running" and not is_ready(pod):
        # The stock endpoint controllers overlook that an unready pod has stopped, unless its address changes too.
        status |= {"podIP": None, "podIPs": None}
    # With the version, a report that was made from a stale copy cannot undo a later one.
    patch = {"metadata": {"resourceVersion": pod["metadata"]["resourceVersion"]}, "status": status}
    path = POD.path(pod["metadata"]["namespace"], name_of(pod))
    _check(api.send("PATCH", f"{path}/status", patch, STRATEGIC_PATCH))


def provision(api: Api, pvc: Json) -> None:
    metadata = pvc["metadata"]
    if metadata.get("annotations", {}).get(PROVISIONER_ANNOTATION) != PROVISIONER or pvc["spec"].get("volumeName"):
        return
    name = f"pvc-{metadata['uid']}"
    volume = {
        "metadata": {
            "name": name,
            "labels": {SCENARIO_LABEL: metadata["namespace"]},
            "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER},
        },
        "spec": {
            "accessModes": pvc["spec"]["accessModes"],
            "capacity": pvc["spec"]["resources"]["requests"],
            "claimRef": {"namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"]},
            "csi": {"driver": PROVISIONER, "volumeHandle": name},
            "persistentVolumeReclaimPolicy": "Delete",
            "storageClassName": pvc["spec"]["storageClassName"],
        },
    }
    _check(api.send("POST", VOLUME.path(), volume))


def delete_if_released(api: Api, volume: Json) -> None:
    is_provisioned = volume["spec"]["csi"]["driver"] == PROVISIONER
    if is_provisioned and volume["status"]["phase"] == "Released" and not is_terminating(volume):
        _check(api.send("DELETE", VOLUME.path(name=name_of(volume))))


def _check(response: Response) -> None:
    """A deleted or changed object is no error: its next event leads to another attempt."""
    if not response.ok and response.code not in (404, 409):
        raise ApiError(f"a write of the scripted kubelet failed with {response.code}: {response.body.get('message')}")
