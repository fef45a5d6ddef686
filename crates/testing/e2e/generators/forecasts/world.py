"""Watches the stock cluster, and plays its kubelets. Pods start in two seconds, and exit in one."""

import queue
import threading
import time
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial

from control_loops import kinds, kubelet
from control_loops.api import Api
from control_loops.cluster import start_thread
from control_loops.kinds import POD, SCENARIO_LABEL, Json, Kind, condition_of, is_ready, is_terminating, name_of

WORKLOADS = [kinds.DAEMON_SET, kinds.DEPLOYMENT, kinds.JOB, kinds.STATEFUL_SET]
WATCHED = [*WORKLOADS, POD, kinds.NAMESPACE, kinds.NODE, kinds.SERVICE, kinds.VOLUME, kinds.BUDGET, kinds.REPLICA_SET]
START_SECONDS = 2
STOP_SECONDS = 1


@dataclass
class State:
    """The objects of one scenario. A workload, its pods, its Service and its budget share the name of an app."""

    objects: dict[tuple[Kind, str], Json] = field(default_factory=dict)
    lost_nodes: set[str] = field(default_factory=set)
    #: The apps that had a ready pod at some time, and those that later had none.
    served: set[str] = field(default_factory=set)
    interrupted: set[str] = field(default_factory=set)
    #: The UIDs of pods.
    preempted: set[str] = field(default_factory=set)

    def all(self, wanted: Kind) -> list[Json]:
        return [thing for (kind, _), thing in self.objects.items() if kind is wanted]

    def live_pods(self) -> list[Json]:
        """Those that run on a working node, or wait for one."""
        active = [pod for pod in self.all(POD) if not is_terminating(pod) and not kinds.is_finished(pod)]
        return [pod for pod in active if pod["spec"].get("nodeName") not in self.lost_nodes]

    def note_readiness(self) -> None:
        ready = {app_of(pod) for pod in self.live_pods() if is_ready(pod)}
        self.interrupted |= self.served - ready
        self.served |= ready


def app_of(pod: Json) -> str:
    return str(pod["metadata"]["labels"]["app"])


class World:
    def __init__(self, api: Api) -> None:
        self.api = api
        self.lock = threading.Lock()
        self.states: defaultdict[str, State] = defaultdict(State)
        self.last_change = time.monotonic()
        self._due: dict[int, queue.SimpleQueue[tuple[float, Json]]] = {}
        for delay in (START_SECONDS, STOP_SECONDS):
            self._due[delay] = queue.SimpleQueue()
            start_thread(partial(self._run_kubelet, delay))
        for kind in WATCHED:
            start_thread(partial(self._watch, kind))

    def schedule(self, pod: Json) -> None:
        if "nodeName" in pod["spec"] and (is_terminating(pod) or pod["status"]["phase"] == "Pending"):
            self._due[STOP_SECONDS if is_terminating(pod) else START_SECONDS].put((time.monotonic(), pod))

    def _watch(self, kind: Kind) -> None:
        for event_type, thing in self.api.watch(kind.path()):
            metadata = thing["metadata"]
            with self.lock:
                self.last_change = time.monotonic()
                state = self.states[metadata.get("namespace") or metadata.get("labels", {}).get(SCENARIO_LABEL, "")]
                state.objects[kind, name_of(thing)] = thing
                if event_type == "DELETED":
                    del state.objects[kind, name_of(thing)]
                if kind is POD:
                    state.note_readiness()
                    self.schedule(thing)
                    if condition_of(thing, "DisruptionTarget").get("reason") == "PreemptionByScheduler":
                        state.preempted.add(metadata["uid"])

    def _run_kubelet(self, delay: int) -> None:
        while True:
            seen, pod = self._due[delay].get()
            time.sleep(max(0, seen + delay - time.monotonic()))
            with self.lock:
                state = self.states[pod["metadata"]["namespace"]]
                # A later version of the pod has an entry of its own.
                is_outdated = state.objects.get((POD, name_of(pod))) is not pod
                if is_outdated or pod["spec"]["nodeName"] in state.lost_nodes:
                    continue

            if is_terminating(pod):
                kubelet.terminate(self.api, pod)
            else:
                starting = pod | {"status": {"startTime": kubelet.timestamp(START_SECONDS)}}
                running = {"running": {"startedAt": kubelet.timestamp()}}
                kubelet.report_status(self.api, starting, "Running", kubelet.image_of(pod).startswith("ready"), running)
