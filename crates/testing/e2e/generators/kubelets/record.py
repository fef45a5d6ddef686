"""What one kubelet has done for one pod, and the faults that its calls run into."""

import errno
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from control_loops.kinds import Json

PROBES = ("startup", "liveness", "readiness")
#: A held call goes on by itself after this time, so that a scenario that has failed leaves no thread behind.
MAX_HOLD_SECONDS = 200


@dataclass(frozen=True)
class Fault:
    """Makes a call fail or hang until the scenario lifts it."""

    #: A CRI or CSI method, or the name of a hook or probe.
    operation: str
    #: Empty for calls about the whole pod.
    container: str = ""
    holds: bool = False
    #: Only this instance of the container is affected.
    attempt: int | None = None

    def __str__(self) -> str:
        instance = "" if self.attempt is None else f"#{self.attempt}"
        return f"{self.operation} {self.container}{instance} {'hangs' if self.holds else 'fails'}"

    @property
    def blocks_start(self) -> bool:
        return self.attempt is None and self.operation not in ("preStop", "readiness", "NodeUnpublishVolume")


@dataclass(frozen=True)
class Instance:
    """A container, or with an empty name a sandbox."""

    name: str
    attempt: int

    def __str__(self) -> str:
        return f"{self.name or 'sandbox'}#{self.attempt}"


@dataclass
class Call:
    operation: str
    target: Instance
    request: Json
    #: The calls that had not returned when this one began.
    overlaps: list["Call"] = field(default_factory=list)
    failed: bool = False
    held: bool = False


class PodRecord:
    """Written by the CRI proxy, the CSI driver, the HTTP server and the watch, and read by the pod's scenario."""

    def __init__(self, name: str, control_directory: Path, faults: list[Fault]) -> None:
        self.name = name
        #: Has a FIFO for each container, from which it reads a line of shell.
        self.control_directory = control_directory
        self.faults = set(faults)
        self.faults_hit: set[Fault] = set()
        self.calls: list[Call] = []
        self.in_flight: list[Call] = []
        #: The latest request of each probe, by container and probe.
        self.probes: dict[tuple[str, str], Json] = {}
        #: By the runtime's ID, oldest first.
        self.instances: dict[str, Instance] = {}
        self.cgroup_parent = ""
        self.pulled_images: set[str] = set()
        self.pod: Json = None
        self.is_gone = False
        self.phases: list[str] = []
        #: The first message for each container and reason.
        self.waiting_messages: dict[tuple[str, str], str] = {}
        self.changed_at = time.monotonic()
        self._condition = threading.Condition()

    def touch(self) -> None:
        self.changed_at = time.monotonic()

    def newest(self, name: str) -> tuple[str, Instance] | None:
        return next(((id_, found) for id_, found in reversed(list(self.instances.items())) if found.name == name), None)

    def lift(self, fault: Fault) -> None:
        with self._condition:
            self.faults.discard(fault)
            self.faults_hit.discard(fault)
            self._condition.notify_all()

    def _fault_for(self, operation: str, target: Instance) -> Fault | None:
        for fault in list(self.faults):
            if (fault.operation, fault.container) == (operation, target.name) and fault.attempt in (None, target.attempt):
                self.faults_hit.add(fault)
                return fault
        return None

    def probe(self, probe: str, target: Instance, request: Json) -> bool:
        """Returns whether the probe succeeds. Probes repeat on a timer, so they have no place in the order of calls."""
        self.probes[target.name, probe] = request
        return self._fault_for(probe, target) is None

    def _is_retry(self, call: Call) -> bool:
        """How often a failure is retried depends on timing. Each attempt to create a container may pull its image again."""
        earlier_calls = [earlier for earlier in self.calls if earlier.target.name == call.target.name]
        if call.failed:
            return any((earlier.operation, earlier.target, earlier.failed) == (call.operation, call.target, True) for earlier in earlier_calls)
        if call.operation in ("NodeStageVolume", "NodePublishVolume"):
            # After a restart, only the stock kubelet repeats these for volumes that are mounted.
            return any(earlier.operation == call.operation and not earlier.failed for earlier in earlier_calls)
        if call.operation != "PullImage" or not earlier_calls:
            return False
        return (earlier_calls[-1].operation, earlier_calls[-1].failed) in (("PullImage", False), ("CreateContainer", True))

    @contextmanager
    def call(self, operation: str, target: Instance, request: Json) -> Iterator[Call]:
        """Records a call and applies its fault. The caller must fail the call if it is marked as failed."""
        with self._condition:
            call = Call(operation, target, request, overlaps=list(self.in_flight))
            fault = self._fault_for(operation, target)
            call.failed = fault is not None and not fault.holds
            is_retry = self._is_retry(call)
            if not is_retry:
                self.calls.append(call)
                self.touch()
            self.in_flight.append(call)
            if fault is not None and fault.holds:
                call.held = True
                self._condition.wait_for(lambda: fault not in self.faults, MAX_HOLD_SECONDS)
                call.held = False
        try:
            yield call
        finally:
            with self._condition:
                self.in_flight = [other for other in self.in_flight if other is not call]
            if not is_retry:
                self.touch()

    def send(self, container: str, line: str) -> bool:
        """Has a container run a line of shell. Returns false if no instance of it is running."""
        try:
            fifo = os.open(self.control_directory / container, os.O_WRONLY | os.O_NONBLOCK)
        except OSError as error:
            if error.errno in (errno.ENXIO, errno.ENOENT):
                return False
            raise
        try:
            os.write(fifo, line.encode())
        finally:
            os.close(fifo)
        return True

    def is_running(self, container: str) -> bool:
        return self.send(container, "")

    def observe(self, pod: Json, is_gone: bool) -> None:
        """Takes a version of the pod from the watch."""
        status = pod["status"]
        if status["phase"] not in self.phases[-1:]:
            self.phases.append(status["phase"])
        for container in container_statuses(pod):
            if message := (waiting := container["state"].get("waiting", {})).get("message"):
                self.waiting_messages.setdefault((container["name"], waiting["reason"]), message)
        self.pod = pod
        self.is_gone = is_gone
        self.touch()


def container_statuses(pod: Json) -> list[Json]:
    lists = ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
    return [status for name in lists for status in pod["status"].get(name, [])]
