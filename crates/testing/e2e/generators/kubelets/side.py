"""One generated pod on one node: the changes that steps make, and whether the kubelet has visibly more to do."""

import os
import signal
import time
from pathlib import Path

from control_loops.api import MERGE_PATCH, STRATEGIC_PATCH, ApiError
from control_loops.kinds import Json

from . import cgroups
from .node import Node
from .pods import LONG_GRACE_SECONDS, GeneratedPod
from .record import Fault, container_statuses

#: The waiting reasons that follow from `CONTAINER_MISTAKES`.
MISTAKE_REASONS = ("InvalidImageName", "ErrImageNeverPull", "CreateContainerConfigError")


class Side:
    def __init__(self, node: Node, generated: GeneratedPod) -> None:
        self.node = node
        self._generated = generated
        name = generated.manifest["metadata"]["name"]
        self._path = f"{node.namespace_path}/pods/{name}"
        self.record = node.add_record(name, generated.faults, generated.listening)
        self.is_deleted = False
        #: Without a grace period, so that the API server has not waited for the kubelet.
        self.was_deleted_at_once = False
        #: The number of calls that earlier steps have compared.
        self.compared_calls = 0

    def create(self) -> None:
        if self._generated.storage:
            self._create_bound_claim(*map(self.node.localize, self._generated.storage))
        self.node.api.require("POST", f"{self.node.namespace_path}/pods", self.node.localize(self._generated.manifest))

    def _create_bound_claim(self, volume: Json, claim: Json) -> None:
        claims = f"{self.node.namespace_path}/persistentvolumeclaims"
        volume["spec"]["claimRef"]["uid"] = self.node.api.require("POST", claims, claim)["metadata"]["uid"]
        self.node.api.require("POST", "/api/v1/persistentvolumes", volume)
        status = {"phase": "Bound", "capacity": volume["spec"]["capacity"], "accessModes": volume["spec"]["accessModes"]}
        self.node.api.require("PATCH", f"{claims}/{claim['metadata']['name']}/status", {"status": status}, MERGE_PATCH)

    def patch(self, patch: Json, subresource: str = "") -> None:
        self.node.api.require("PATCH", f"{self._path}{subresource}", patch, STRATEGIC_PATCH)

    def delete(self, grace_seconds: int | None) -> None:
        self.is_deleted = True
        self.was_deleted_at_once = 0 in (grace_seconds, self._generated.manifest["spec"]["terminationGracePeriodSeconds"])
        response = self.node.api.send("DELETE", self._path, {"gracePeriodSeconds": grace_seconds})
        if not response.ok and response.code != 404:
            raise ApiError(f"failed to delete {self._path}: {response.body}")

    def kill_sandbox(self) -> None:
        """Kills only the sandbox's own process, as the OOM killer might."""
        newest = self.record.newest("")
        assert newest is not None
        for process in cgroups.processes(self.record.cgroup_parent, newest[0]):
            os.kill(process, signal.SIGKILL)

    def status_of(self, container: str) -> Json:
        return next((status for status in container_statuses(self.record.pod) if status["name"] == container), {"state": {}})

    def specs(self) -> list[Json]:
        spec = self.record.pod["spec"]
        return [*spec.get("initContainers", []), *spec["containers"]]

    def running_containers(self) -> list[Json]:
        return [spec for spec in self.specs() if self.record.is_running(spec["name"])]

    def blocking_fault(self) -> Fault | None:
        return next((fault for fault in list(self.record.faults_hit) if fault.blocks_start), None)

    def held_operations(self) -> list[str]:
        return [call.operation for call in self.record.in_flight if call.held and call.operation != "preStop"]

    def is_held(self) -> bool:
        return bool(self.held_operations())

    def has_short_grace_period(self) -> bool:
        spec_seconds = self.record.pod["spec"]["terminationGracePeriodSeconds"]
        return bool(min(spec_seconds, self.record.pod["metadata"].get("deletionGracePeriodSeconds", spec_seconds)) < LONG_GRACE_SECONDS)

    def has_mistake(self) -> bool:
        reasons = (status["state"].get("waiting", {}).get("reason") for status in container_statuses(self.record.pod))
        return any(reason in MISTAKE_REASONS for reason in reasons)

    def is_terminal(self) -> bool:
        return self.record.pod["status"]["phase"] in ("Succeeded", "Failed")

    def has_cgroup(self) -> bool:
        return cgroups.find_pod(self.node.settings.cgroup_root, self.record.pod["metadata"]["uid"]) is not None

    def quiet_seconds(self) -> float:
        if any(not call.held for call in self.record.in_flight):
            return 0
        return time.monotonic() - self.record.changed_at

    def looks_settled(self) -> bool:
        """Only a hint that saves waiting: a pod for which it stays false is compared once it has been quiet for long."""
        record = self.record
        if record.pod is None or "startTime" not in record.pod["status"]:
            return False
        if self.is_held():
            return True
        if self.is_deleted or self.is_terminal():
            is_stuck = Fault("NodeUnpublishVolume") in record.faults_hit
            return is_stuck or (record.is_gone == self.is_deleted and not self.has_cgroup() and not self._has_csi_volume())
        if not all(self._is_status_current(spec) for spec in self.specs()):
            return False
        running = [spec["name"] for spec in self.running_containers()]
        fault = self.blocking_fault()
        if fault and fault.operation in ("PullImage", "CreateContainer"):
            # The stock kubelet reports the failure only in its next sync.
            return "message" in self.status_of(fault.container)["state"].get("waiting", {})
        if fault or self.has_mistake() or any(name.startswith("init") for name in running):
            return True
        has_regular = any(spec["name"] in running for spec in record.pod["spec"]["containers"])
        return has_regular and not any(self._awaits_start(spec) for spec in self.specs())

    def _has_csi_volume(self) -> bool:
        done = {call.operation for call in self.record.calls if not call.failed}
        pairs = (("NodeStageVolume", "NodeUnstageVolume"), ("NodePublishVolume", "NodeUnpublishVolume"))
        return any(set_up in done and tear_down not in done for set_up, tear_down in pairs)

    def _is_status_current(self, spec: Json) -> bool:
        name = spec["name"]
        status = self.status_of(name)
        newest = self.record.newest(name)
        if newest is None:
            return True
        is_running = self.record.is_running(name)
        if not status.get("containerID", "").endswith(newest[0]) or ("running" in status["state"]) != is_running:
            return False
        if not is_running or name.startswith("init"):
            return True
        faults = [fault for fault in list(self.record.faults) if fault.container == name]
        if any(fault.attempt == newest[1].attempt and fault.operation in ("startup", "liveness") for fault in faults):
            return False
        should_be_ready = not any(fault.attempt is None and fault.operation in ("startup", "readiness") for fault in faults)
        return bool(status["ready"] == should_be_ready)

    def _awaits_start(self, spec: Json) -> bool:
        state = self.status_of(spec["name"])["state"]
        if "terminated" not in state:
            return "running" not in state
        exit_code = state["terminated"]["exitCode"]
        if any(exit_code in rule["exitCodes"]["values"] for rule in spec.get("restartPolicyRules", [])):
            return True
        policy = spec.get("restartPolicy", self.record.pod["spec"]["restartPolicy"])
        return bool(policy != "Never" and (exit_code != 0 or (policy == "Always" and not spec["name"].startswith("init"))))

    def pod_directory(self) -> Path:
        return self.node.kubelet_directory / "pods" / str(self.record.pod["metadata"]["uid"])
