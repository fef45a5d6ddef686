"""Runs scenarios side by side. Those that include a restart share one, at a moment when no other is under way."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from control_loops.api import wait_until

from . import cgroups
from .compare import Difference, KnownDifferences, compare_fields
from .images import ROOT_IMAGE
from .node import Node
from .scenario import Outcome, Scenario, includes_restart

#: The seeds of one block run in one wave, and share what is restarted.
BLOCK_SIZE = 100
RESTARTED_PROGRAMS = [("kubelet", "runtime"), ("kubelet",), ("runtime",)]
#: A kubelet may still count a pod that has just ended, so the QoS cgroups are read again while they differ.
QOS_ATTEMPTS = 6

_marker_numbers = count()


def restarted_programs(seed: int) -> tuple[str, ...]:
    return RESTARTED_PROGRAMS[seed // BLOCK_SIZE % len(RESTARTED_PROGRAMS)]


def wait_for_kubelets(nodes: list[Node]) -> None:
    """Waits until each kubelet has set up the cgroup of a new pod. The stock one updates its QoS cgroups just before."""
    name = f"marker-{next(_marker_numbers)}"
    for node in nodes:
        wait_until(f"the kubelet of {node.name} has registered the CSI drivers", node.is_kubelet_ready)
        record = node.add_record(name, [], [])
        # Its volume never comes, so it costs no sandbox.
        spec = {
            "nodeName": node.name,
            "automountServiceAccountToken": False,
            "containers": [{"name": "main", "image": ROOT_IMAGE, "volumeMounts": [{"name": "never", "mountPath": "/never"}]}],
            "volumes": [{"name": "never", "configMap": {"name": "missing"}}],
        }
        pod = node.api.require("POST", f"{node.namespace_path}/pods", {"metadata": {"name": name}, "spec": spec})
        root = node.settings.cgroup_root
        wait_until(f"{name} has a cgroup on {node.name}", lambda: cgroups.find_pod(root, pod["metadata"]["uid"]))  # noqa: B023
        node.api.require("DELETE", f"{node.namespace_path}/pods/{record.name}")


class Wave:
    def __init__(self, nodes: list[Node], known: KnownDifferences, concurrency: int, programs: tuple[str, ...]) -> None:
        self._nodes = nodes
        self._known = known
        self._programs = programs
        self._slots = threading.Semaphore(concurrency)
        #: Released by each scenario once: when it waits for the restart, or else at its end.
        self._arrivals = threading.Semaphore(0)
        self._changes_during_restart: list[Callable[[], None]] = []
        self._restarted = threading.Event()

    def run(self, outcomes: list[Outcome], report: Callable[[Outcome], None]) -> list[Difference]:
        """Fills in the outcomes, and reports each when it is complete. Returns the differences of the nodes as a whole."""
        with ThreadPoolExecutor(len(outcomes)) as pool:
            futures = []
            # Pods that wait for the restart go last, so that they do not wait long.
            for outcome in sorted(outcomes, key=lambda outcome: includes_restart(outcome.seed)):
                self._slots.acquire()
                futures.append(pool.submit(self._run_scenario, outcome, report))
            try:
                for _ in outcomes:
                    self._arrivals.acquire()
                differences = self._compare_qos_cgroups()
                if self._changes_during_restart:
                    self._restart()
            finally:
                self._restarted.set()
            for future in futures:
                future.result()
        return differences

    def _run_scenario(self, outcome: Outcome, report: Callable[[Outcome], None]) -> None:
        has_arrived = False

        def arrive() -> None:
            nonlocal has_arrived
            if not has_arrived:
                has_arrived = True
                self._slots.release()
                self._arrivals.release()

        def restart(change: Callable[[], None]) -> None:
            self._changes_during_restart.append(change)
            arrive()
            self._restarted.wait()

        try:
            Scenario(outcome, self._nodes, self._known, self._programs, patience=1 + 1.5 * outcome.repetition).run(restart)
            report(outcome)
        finally:
            arrive()

    def _compare_qos_cgroups(self) -> list[Difference]:
        differences: list[Difference] = []
        for attempt in range(QOS_ATTEMPTS):
            time.sleep(attempt)
            wait_for_kubelets(self._nodes)
            differences = []
            for group in cgroups.QOS_GROUPS:
                files = (cgroups.read_files(f"{node.settings.cgroup_root}/{group}") for node in self._nodes)
                differences += compare_fields(f"cgroup {group} ", *files)
            if all(self._known.match(difference.signature) for difference in differences):
                break
        return differences

    def _restart(self) -> None:
        for node in self._nodes:
            for program in self._programs:
                node.kill(program)
        for change in self._changes_during_restart:
            change()
        for node in self._nodes:
            if "runtime" in self._programs:
                node.start_runtime()
            if "kubelet" in self._programs:
                node.start_kubelet()
        wait_for_kubelets(self._nodes)
