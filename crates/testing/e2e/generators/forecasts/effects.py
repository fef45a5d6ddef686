"""The effects of a change as sets of words, such as "outage w0": those that happened, and those of a forecast."""

from control_loops.kinds import DAEMON_SET, JOB, POD, SERVICE, VOLUME, Json, is_ready, is_terminating, name_of, uid_of

from .scenario import Scenario
from .world import WORKLOADS, State, app_of


def is_harm(effect: str) -> bool:
    return not effect.startswith("stopped ")


def shortfall(state: State, app: str) -> tuple[int, int, int]:
    """The numbers of pods that are not ready, not scheduled, and of an earlier template."""
    pods = [pod for pod in state.live_pods() if app_of(pod) == app]
    desired = len(pods)
    outdated = 0
    for kind in WORKLOADS:
        if workload := state.objects.get((kind, app)):
            status = workload["status"]
            if kind is DAEMON_SET:
                desired += status["desiredNumberScheduled"] - status["currentNumberScheduled"]
            else:
                desired = 1 if kind is JOB else workload["spec"]["replicas"]
            image = workload["spec"]["template"]["spec"]["containers"][0]["image"]
            outdated = sum(pod["spec"]["containers"][0]["image"] != image for pod in pods)
    return desired - sum(map(is_ready, pods)), sum("nodeName" not in pod["spec"] for pod in pods), outdated


def observed(scenario: Scenario, before: State, after: State, has_completed: bool) -> set[str]:
    effects = set() if has_completed else {"blocked"}
    for name in map(name_of, after.all(SERVICE)):
        if name in after.interrupted or ((SERVICE, name) not in before.objects and name not in after.served):
            effects.add(f"outage {name}")

    released = set(map(name_of, scenario.release))
    for app in {name for kind, name in after.objects if kind in WORKLOADS}:
        earlier = (0, 0, 0) if app in released else shortfall(before, app)
        if any(now > then for now, then in zip(shortfall(after, app), earlier, strict=True)):
            effects.add(f"short {app}")

    survivors = set(map(uid_of, after.live_pods()))
    for pod in before.live_pods():
        owner = pod["metadata"].get("ownerReferences", [{"kind": POD.name}])[0]["kind"]
        node = pod["spec"].get("nodeName")
        if uid_of(pod) in survivors or not node or (owner == DAEMON_SET.name and node in after.lost_nodes):
            continue
        if uid_of(pod) in after.preempted:
            effects.add(f"preempted {app_of(pod)}")
            continue
        effects.add(f"stopped {app_of(pod)}")
        if owner == POD.name and scenario.verb != "delete":
            effects.add(f"lost {app_of(pod)}")

    for name in map(name_of, before.all(VOLUME)):
        volume = after.objects.get((VOLUME, name))
        if volume is None or (volume["status"]["phase"], volume["spec"]["persistentVolumeReclaimPolicy"]) == ("Released", "Delete"):
            effects.add(f"lost {name}")
        elif is_terminating(volume):
            effects.add("blocked")
    return effects


def forecast(finding: Json) -> set[str]:
    name = finding["name"]
    is_workload = any(finding["kind"] == kind.name for kind in WORKLOADS)
    stopped = {f"stopped {name}"} if finding["pods"] else set()
    match finding["category"]:
        case "Outage" | "Preempted":
            return {f"{finding['category'].lower()} {name}"}
        case "Blocked" if not is_workload or finding["message"].endswith("be refused"):
            return {"blocked"}
        case "Pending" | "Unavailable" | "Blocked":
            return {f"short {name}"} | stopped
        case _:
            return stopped | ({f"lost {name}"} if finding["harmful"] else set())


def evaluate(report: Json, happened: set[str]) -> str:
    """A forecast agrees if all that it was certain of happened, and nothing that it did not mention."""
    was_harmful = any(map(is_harm, happened))
    if report["verdict"] == "safe" and was_harmful:
        return "false safe"
    if report["verdict"] == "unsafe" and not was_harmful:
        return "false alarm"

    possible = {effect for finding in report["findings"] for effect in forecast(finding)}
    certain = {effect for finding in report["findings"] if finding["certain"] for effect in forecast(finding)}
    return f"agreed, {report['verdict']}" if certain <= happened <= possible else "other effects"
