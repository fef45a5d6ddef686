"""What is compared of one side: calls, status and cgroups, without what each kubelet or runtime chooses for itself."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

from control_loops.kinds import Json

from . import cgroups
from .node import NODE_PLACEHOLDER
from .pods import LONG_GRACE_SECONDS
from .record import Call
from .side import Side

#: Leaf values by path.
Fields = dict[str, str]

#: Lists whose items are matched by a field.
LIST_KEYS = {
    "envs": "key",
    "mounts": "container_path",
    "conditions": "type",
    "containerStatuses": "name",
    "initContainerStatuses": "name",
    "ephemeralContainerStatuses": "name",
}
#: Lists whose order has no effect. The stock kubelet takes some of them from Go maps.
UNORDERED_LISTS = ("masked_paths", "options", "supplemental_groups")
#: Fields in which an empty message, which is zero, differs from none.
OPTIONAL_NUMBERS = ("run_as_user", "run_as_group")
#: Annotations that hold JSON, in which the order of keys is the encoder's.
JSON_ANNOTATIONS = ("io.kubernetes.container.ports", "io.kubernetes.container.preStopHandler")
#: The stock kubelet's `startedAt` of a container that failed to start. Skiff leaves the field out.
NEVER_STARTED = "1970-01-01T00:00:00Z"
CHOSEN_VALUES = [
    (re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)"), "TIME"),
    (re.compile(r"\b10\.42\.\d+\.\d+"), "POD-IP"),
    (re.compile(r"\b10\.43\.(?!0\.10?\b)\d+\.\d+"), "CLUSTER-IP"),
    (re.compile(r"csi-[0-9a-f]{64}"), "INLINE-VOLUME-ID"),
    (re.compile(r"kube-api-access-\w{5}"), "TOKEN-VOLUME"),
    # The status of a failing pull alternates between the two.
    (re.compile(r'^(ImagePullBackOff$|Back-off pulling image "[^"]*": ErrImagePull: )'), ""),
    (re.compile(r"^ErrImagePull$"), ""),
]


@dataclass(frozen=True)
class CallView:
    operation: str
    #: The operation with its target and its result.
    label: str
    fields: Fields


@dataclass(frozen=True)
class View:
    calls: list[CallView]
    #: The status and the cgroups.
    state: Fields
    #: Compared only where both kubelets have sent the probe. A container may be gone before the stock one does.
    probes: dict[str, Fields]
    #: Compared only where both kubelets have reported the same reason, because they sample at different moments.
    waiting_messages: Fields


def _flatten(path: str, value: Json) -> Iterator[tuple[str, str]]:
    name = path.rpartition(".")[2]
    if path.endswith(JSON_ANNOTATIONS):
        yield path, json.dumps(json.loads(value), sort_keys=True)
    elif isinstance(value, dict) and name not in OPTIONAL_NUMBERS:
        for key, item in value.items():
            yield from _flatten(f"{path}[{key}]" if name == "entries" else f"{path}.{key}".lstrip("."), item)
    elif isinstance(value, list) and name in LIST_KEYS:
        for item in value:
            yield from _flatten(f"{path}[{item[LIST_KEYS[name]]}]", item)
    elif isinstance(value, list) and name in UNORDERED_LISTS:
        yield path, json.dumps(sorted(value))
    elif value not in (None, NEVER_STARTED):
        yield path, value if isinstance(value, str) else json.dumps(value, sort_keys=True)


class Viewer:
    def __init__(self, side: Side) -> None:
        self._side = side
        self._record = side.record
        self._replacements = [
            *((id_, str(instance)) for id_, instance in list(side.record.instances.items())),
            (side.record.pod["metadata"]["uid"], "POD-UID"),
            (str(side.node.kubelet_directory), "KUBELET-DIRECTORY"),
            (side.node.name, NODE_PLACEHOLDER),
        ]

    def _fields(self, value: Json) -> Fields:
        return {path: self._normalize(path, text) for path, text in _flatten("", value)}

    def _normalize(self, path: str, text: str) -> str:
        for chosen, placeholder in self._replacements:
            text = text.replace(chosen, placeholder)
        if path.endswith("host_path") and text.startswith("KUBELET-DIRECTORY"):
            # The mount's files are compared instead.
            return "KUBELET-DIRECTORY"
        for pattern, placeholder in CHOSEN_VALUES:
            text = pattern.sub(placeholder, text)
        return text

    def view(self) -> View:
        messages = {f"{reason} [{container}]": text for (container, reason), text in list(self._record.waiting_messages.items())}
        requests = list(self._record.probes.items())
        probes = {f"{probe}[{container}]": self._fields(request) for (container, probe), request in requests}
        return View(self._calls(), self._fields(self._state()), probes, self._fields(messages))

    def _state(self) -> Json:
        record = self._record
        state = {
            "status": _without_pruned_states(record.pod["status"]),
            "phases": record.phases,
            "deleted": record.is_gone,
            "running": [spec["name"] for spec in self._side.running_containers()],
        }
        if pod_group := cgroups.find_pod(self._side.node.settings.cgroup_root, record.pod["metadata"]["uid"]):
            state["cgroup"] = {"pod": {"path": pod_group, **cgroups.read_files(pod_group)}}
            for spec in self._side.running_containers():
                if (newest := record.newest(spec["name"])) and (group := cgroups.find_container(pod_group, newest[0])):
                    state["cgroup"][f"container[{spec['name']}]"] = cgroups.read_files(group)
        return state

    def _calls(self) -> list[CallView]:
        """The calls of this step in order, but for those that both kubelets make in parallel."""
        ordered: list[CallView] = []
        parallel: list[CallView] = []
        unordered: list[CallView] = []
        for call in self._record.calls[self._side.compared_calls :]:
            label = f"{call.operation} {call.target}{' (failed)' if call.failed else ''}"
            view = CallView(call.operation, label, self._fields(self._request(call)))
            if _is_outside_stop_order(call):
                unordered.append(view)
                continue
            if call.operation == "preStop" or (call.operation == "StopContainer" and not self._waits_for_turn(call)):
                parallel.append(view)
                continue
            ordered += [*_in_fixed_order(parallel), view]
            parallel = []
        return [*ordered, *_in_fixed_order(parallel), *_in_fixed_order(unordered)]

    def _waits_for_turn(self, call: Call) -> bool:
        """A short grace period may be over before a sidecar's turn, and then all are stopped at once."""
        return _is_sidecar(call) and not self._side.has_short_grace_period()

    def _request(self, call: Call) -> Json:
        request = dict(call.request)
        if call.operation == "StopContainer":
            spec: Json = next((spec for spec in self._side.specs() if spec["name"] == call.target.name), {})
            # The time that hooks and other containers have taken is subtracted from the grace period.
            if _is_sidecar(call) or "preStop" in spec.get("lifecycle", {}):
                timeout = int(request.get("timeout", 0))
                request["timeout"] = timeout if timeout <= 2 else -(-timeout // LONG_GRACE_SECONDS) * LONG_GRACE_SECONDS
        if call.operation in ("CreateContainer", "StopPodSandbox", "NodeUnpublishVolume") or self._waits_for_turn(call):
            # A call that begins later need not have waited.
            others = [other for other in call.overlaps if other.operation != "preStop"]
            if _is_sidecar(call):
                others = [other for other in others if not _is_outside_stop_order(other)]
            if call.operation != "preStop":
                request["overlaps"] = sorted(f"{other.operation} {other.target}" for other in others)
        return request


def _without_pruned_states(status: Json) -> Json:
    """The stock kubelet removes an init container's previous instance at some moment after the next has exited too."""
    init_statuses = status.get("initContainerStatuses", [])
    pruned = [{**init, "lastState": {}} if "terminated" in init["state"] else init for init in init_statuses]
    return {**status, "initContainerStatuses": pruned}


def _is_outside_stop_order(call: Call) -> bool:
    """Sidecars wait neither for init containers nor for ephemeral ones."""
    return call.operation == "StopContainer" and call.target.name.startswith(("init", "debug"))


def _is_sidecar(call: Call) -> bool:
    return call.target.name.startswith("sidecar")


def _in_fixed_order(calls: list[CallView]) -> list[CallView]:
    return sorted(calls, key=lambda call: (call.operation != "preStop", call.label))
