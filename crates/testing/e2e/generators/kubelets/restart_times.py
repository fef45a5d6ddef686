"""Compares when the kubelets restart a container: at once, or after a backoff.

A busy machine can delay any restart, so a long gap alone proves nothing. Only what load cannot cause counts: a gap that is shorter
than the backoff, and a backoff that the kubelet has both reported and kept.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import Enum

from control_loops.api import wait_until

from .compare import Difference
from .cri_proxy import RUNTIME_SERVICE
from .images import ROOT_IMAGE
from .node import NODE_PLACEHOLDER, Node
from .pods import GeneratedPod, listening_command
from .record import Fault
from .side import Side
from .wave import wait_for_kubelets

#: Upstream's first backoff.
BACKOFF_SECONDS = 10
CONTAINER = "main"


class Ending(Enum):
    EXIT = "exit"
    KILL = "liveness kill"
    LATE_KILL = "liveness kill after a run longer than the backoff"


#: How a container's first two instances end. In none of these does the result depend on a step being quick.
HISTORIES = [
    (Ending.EXIT, Ending.EXIT),
    (Ending.EXIT, Ending.LATE_KILL),
    (Ending.KILL, Ending.EXIT),
    (Ending.KILL, Ending.KILL),
]


@dataclass(frozen=True)
class Restart:
    #: From the exit to the creation of the next instance, by the runtime's clock.
    seconds: float
    reported_backoff: bool

    @property
    def was_prompt(self) -> bool:
        return self.seconds < BACKOFF_SECONDS - 1

    @property
    def was_held_back(self) -> bool:
        return self.reported_backoff and not self.was_prompt

    def __str__(self) -> str:
        return f"after {self.seconds:.1f} s{' in CrashLoopBackOff' if self.reported_backoff else ''}"


def _create_pod(node: Node, name: str) -> Side:
    container = {
        "name": CONTAINER,
        "image": ROOT_IMAGE,
        "command": listening_command(CONTAINER, "exit 0"),
        "volumeMounts": [{"name": "control", "mountPath": "/control"}],
        "livenessProbe": {"exec": {"command": ["liveness"]}, "periodSeconds": 1, "timeoutSeconds": 600, "failureThreshold": 1},
    }
    spec = {
        "nodeName": NODE_PLACEHOLDER,
        "automountServiceAccountToken": False,
        "volumes": [{"name": "control", "hostPath": {"path": f"{node.directory}/control/{name}"}}],
        "containers": [container],
    }
    side = Side(node, GeneratedPod({"metadata": {"name": name}, "spec": spec}, listening=[CONTAINER]))
    side.create()
    return side


def _wait_for_instance(side: Side, attempt: int) -> str:
    """Returns the instance's ID once it is reported as running."""

    def is_running() -> bool:
        if side.record.pod is None:
            return False
        status = side.status_of(CONTAINER)
        return "running" in status["state"] and status["restartCount"] == attempt and side.record.is_running(CONTAINER)

    wait_until(f"instance {attempt} of {side.record.name} runs on {side.node.name}", is_running)
    return str(side.status_of(CONTAINER)["containerID"].partition("://")[2])


def _measure_restarts(node: Node, name: str, history: tuple[Ending, ...]) -> list[Restart]:
    side = _create_pod(node, name)
    restarts = []
    for attempt, ending in enumerate(history):
        old_id = _wait_for_instance(side, attempt)
        side.record.waiting_messages.clear()

        if ending is Ending.LATE_KILL:
            time.sleep(BACKOFF_SECONDS)
        if ending is Ending.EXIT:
            side.record.send(CONTAINER, "exit 1\n")
        else:
            side.record.faults.add(Fault("liveness", CONTAINER, attempt=attempt))

        new_id = _wait_for_instance(side, attempt + 1)
        old, new = (node.proxy.query(f"{RUNTIME_SERVICE}ContainerStatus", container_id=id_).status for id_ in (old_id, new_id))
        reported_backoff = (CONTAINER, "CrashLoopBackOff") in side.record.waiting_messages
        restarts.append(Restart((new.created_at - old.finished_at) / 1e9, reported_backoff))
    return restarts


def _compare_history(nodes: list[Node], number: int, repetitions: int) -> Difference | None:
    history = HISTORIES[number]
    signature = f"restart times after {' and '.join(ending.value for ending in history)}"
    difference = None
    for repetition in range(repetitions + 1):
        with ThreadPoolExecutor(len(nodes)) as pool:
            futures = [pool.submit(_measure_restarts, node, f"restarts-{number}-{repetition}", history) for node in nodes]
        skiff, stock = (future.result() for future in futures)

        difference = Difference(signature, ", ".join(map(str, skiff)), ", ".join(map(str, stock)))
        print(f"{signature}: Skiff {difference.skiff}; stock {difference.stock}", flush=True)
        pairs = [*zip(skiff, stock, strict=True), *zip(stock, skiff, strict=True)]
        if not any(one.was_prompt and other.was_held_back for one, other in pairs):
            return None
    return difference


def compare_restart_times(nodes: list[Node], repetitions: int) -> list[Difference]:
    """Restarts both kubelets with upstream's backoff, which would slow down the generated pods. So it must come after those."""
    for node in nodes:
        node.kill("kubelet")
        node.use_default_backoff()
        node.start_kubelet()
    wait_for_kubelets(nodes)

    with ThreadPoolExecutor(len(HISTORIES)) as pool:
        results = pool.map(lambda number: _compare_history(nodes, number, repetitions), range(len(HISTORIES)))
    return [difference for difference in results if difference]
