"""One scenario's objects in one cluster, kept current by watches, and what happened to them during a step."""

import threading
import time
from collections import Counter
from dataclasses import dataclass, field

from .kinds import COMPARED, POD, Json, Kind, condition_of, is_finished, is_ready, is_terminating, name_of, uid_of


@dataclass
class StepTrace:
    """The states that a step passed through, as far as they matter for safety."""

    existing_uids: set[str]
    initially_available: int
    initially_active: int
    fewest_available: int
    most_active: int
    #: `create NAME` and `delete NAME`, for pods.
    pod_operations: list[str] = field(default_factory=list)
    #: How many objects of each kind that were there before the step began to terminate.
    deletions: Counter[str] = field(default_factory=Counter)


def _is_same_but_for_messages(old: Json, new: Json) -> bool:
    """An unschedulable pod's message counts the nodes of all scenarios, so it may change for ever."""
    if old is None or condition_of(new, "PodScheduled").get("reason") != "Unschedulable":
        return False

    def without_messages(pod: Json) -> Json:
        metadata = pod["metadata"] | {"resourceVersion": None, "managedFields": None}
        conditions = [condition | {"message": None} for condition in pod["status"].get("conditions") or []]
        return [metadata, pod["spec"], pod["status"] | {"conditions": conditions}]

    return bool(without_messages(old) == without_messages(new))


class View:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._objects: dict[Kind, dict[str, Json]] = {kind: {} for kind in COMPARED}
        self.changed_at = time.monotonic()
        self.trace = StepTrace(set(), 0, 0, 0, 0)
        #: The scripted kubelet leaves terminating pods running while this is set.
        self.holds_terminations = False
        #: The UIDs of pods whose readiness probe fails.
        self.unready_pods: set[str] = set()

    def get(self, kind: Kind, name: str) -> Json:
        """The object, or None."""
        return self._objects[kind].get(name)

    def all(self, kind: Kind) -> list[Json]:
        with self._lock:
            return list(self._objects[kind].values())

    def begin_step(self) -> None:
        with self._lock:
            live = [thing for objects in self._objects.values() for thing in objects.values() if not is_terminating(thing)]
            active = self._active_pods()
            available = sum(map(is_ready, active))
            self.trace = StepTrace(set(map(uid_of, live)), available, len(active), available, len(active))

    def record(self, kind: Kind, event_type: str, thing: Json) -> None:
        name = name_of(thing)
        with self._lock:
            previous = self._objects[kind].pop(name, None)
            if event_type != "DELETED":
                self._objects[kind][name] = thing
            was_live = previous is not None and not is_terminating(previous)
            starts_deletion = was_live and (event_type == "DELETED" or is_terminating(thing))
            if starts_deletion and uid_of(thing) in self.trace.existing_uids:
                self.trace.deletions[kind.name] += 1
            if kind is POD:
                if event_type == "ADDED" or starts_deletion:
                    self.trace.pod_operations.append(f"{'delete' if starts_deletion else 'create'} {name}")
                active = self._active_pods()
                self.trace.fewest_available = min(self.trace.fewest_available, sum(map(is_ready, active)))
                self.trace.most_active = max(self.trace.most_active, len(active))
            if event_type != "MODIFIED" or not _is_same_but_for_messages(previous, thing):
                self.changed_at = time.monotonic()

    def _active_pods(self) -> list[Json]:
        return [pod for pod in self._objects[POD].values() if not is_terminating(pod) and not is_finished(pod)]
