"""Takes one generated pod through its steps on both nodes, and compares them after each step."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from control_loops.api import ApiError

from .compare import Difference, KnownDifferences, compare_views
from .node import Node
from .pods import PodGenerator
from .record import Instance
from .side import Side
from .steps import Step, StepGenerator
from .view import Viewer

#: Both sides are settled after this quiet time if they look it, and have no new difference. The stock kubelet polls every second.
SHORT_QUIET_SECONDS = 1.5
#: The same if they do have a new difference.
DIFFERENCE_QUIET_SECONDS = 6
#: If a side does not look settled. It covers a retry by either kubelet.
LONG_QUIET_SECONDS = 25
BACKOFF_QUIET_SECONDS = 100
MIN_QUIET_RELISTS = 15
STEP_TIMEOUT_SECONDS = 300
POLL_SECONDS = 0.4

#: Waits until the kubelets or runtimes are down, calls its argument, and waits until they are back.
Restart = Callable[[Callable[[], None]], None]


def includes_restart(seed: int) -> bool:
    return Random(f"restart {seed}").random() < 0.25


@dataclass
class Outcome:
    seed: int
    #: The number of earlier runs of this seed.
    repetition: int
    steps: list[str] = field(default_factory=list)
    #: The first difference of each signature.
    differences: dict[str, Difference] = field(default_factory=dict)


class Scenario:
    def __init__(
        self, outcome: Outcome, nodes: list[Node], known: KnownDifferences, restarted_programs: tuple[str, ...], patience: float
    ) -> None:
        self._restarted_programs = restarted_programs
        self._outcome = outcome
        self._known = known
        self._patience = patience
        self._has_restarted = False
        generated = PodGenerator(outcome.seed, f"pod-{outcome.seed}-{outcome.repetition}").generate()
        self._sides = [Side(node, generated) for node in nodes]
        outcome.steps += [f"from the start: {fault}" for fault in generated.faults]

    def run(self, restart: Restart) -> None:
        try:
            self._run_steps(restart)
        except (ApiError, FileNotFoundError, ProcessLookupError) as error:
            # A step did not find the state that it was chosen for.
            self._outcome.differences["failed step"] = Difference("failed step", repr(error), "")
        if any(side.record.pod for side in self._sides):
            self._clean_up()

    def _run_steps(self, restart: Restart) -> None:
        seed = self._outcome.seed
        for step in StepGenerator(seed, self._sides[-1], includes_restart(seed)).steps():
            self._outcome.steps.append(step.description)
            self._apply(step, restart)
            differences = self._settle(step)
            for difference in differences:
                self._outcome.differences.setdefault(difference.signature, difference)
            if self._have_diverged(differences):
                break

    def _apply(self, step: Step, restart: Restart) -> None:
        def apply() -> None:
            for side in self._sides:
                step.apply(side)

        if step.during_restart:
            restart(apply)
            self._has_restarted = True
        else:
            apply()
        for side in self._sides:
            side.record.touch()

    def _have_diverged(self, differences: list[Difference]) -> bool:
        """Further steps would only repeat a difference in what has run."""
        kinds = {difference.signature.rpartition(": ")[2].partition(" ")[0] for difference in differences}
        return bool(kinds & {"order", "running", "phases", "unsettled"})

    def _compare(self, step: Step) -> list[Difference]:
        return compare_views(self._situations(step), *(Viewer(side).view() for side in self._sides))

    def _situations(self, step: Step) -> list[str]:
        """What a known difference can be confined to."""
        stock = self._sides[-1]
        situations = [step.situation] if step.situation else []
        held = sorted({operation for side in self._sides for operation in side.held_operations()})
        if held:
            situations.append("during a call")
        if stock.is_deleted:
            situations += ["deleted", *(f"deleted during {operation}" for operation in held)]
            if "Running" not in stock.record.phases:
                situations.append("deleted while pending")
                if "initContainers" in stock.record.pod["spec"]:
                    situations.append("deleted while initializing")
        if step.during_restart and stock.is_deleted and "kubelet" not in self._restarted_programs:
            situations.append("deleted while the runtime was down")
        if self._has_restarted and {"Succeeded", "Failed"} & set(stock.record.phases):
            situations.append("finished and restarted")
        if any(fault.operation == "NodeUnpublishVolume" for fault in list(stock.record.faults_hit)):
            situations.append("volume is stuck")
        if stock.record.pod["spec"]["terminationGracePeriodSeconds"] == 0:
            situations.append("no grace period")
        if any(fault.operation == "postStart" and not fault.holds for fault in list(stock.record.faults_hit)):
            situations.append("postStart failed")
        waiting = (stock.status_of(spec["name"])["state"].get("waiting", {}) for spec in stock.specs())
        if any("runAsNonRoot" in state.get("message", "") for state in waiting):
            situations.append("refused as root")
        if step.description == "the sandbox dies":
            situations.append("dead sandbox")
        if "initContainers" in stock.record.pod["spec"] and Instance("", 1) in list(stock.record.instances.values()):
            situations.append("initialized twice")
        if step.during_restart and stock.was_deleted_at_once:
            situations.append("orphaned")
        if "resources" in stock.record.pod["spec"]:
            situations.append("pod-level resources")
        return situations

    def _settle(self, step: Step) -> list[Difference]:
        deadline = time.monotonic() + STEP_TIMEOUT_SECONDS
        compare_at = 0.0
        while time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            for side in self._sides:
                side.node.check_processes()
            quiet = min(side.quiet_seconds() for side in self._sides)
            if quiet < SHORT_QUIET_SECONDS * self._patience or any(side.record.pod is None for side in self._sides):
                continue
            looks_settled = all(side.looks_settled() and step.has_effect(side) for side in self._sides)
            is_final = self._has_waited_enough(step, quiet, looks_settled)
            if not is_final and (not looks_settled or time.monotonic() < compare_at):
                continue
            call_counts = [len(side.record.calls) for side in self._sides]
            differences = self._compare(step)
            if is_final or all(self._known.match(difference.signature) for difference in differences):
                for side, count in zip(self._sides, call_counts, strict=True):
                    side.compared_calls = count
                return differences
            compare_at = time.monotonic() + 3
        last_calls = (", ".join(call.operation for call in side.record.calls[-8:]) for side in self._sides)
        return [Difference("unsettled", *last_calls)]

    def _has_waited_enough(self, step: Step, quiet: float, looks_settled: bool) -> bool:
        """On a busy machine time passes without progress, so the stock kubelet's rounds are counted too."""
        relists = self._sides[-1].node.proxy.relists_within(quiet)
        if looks_settled:
            return min(quiet, relists) > DIFFERENCE_QUIET_SECONDS * self._patience
        return relists > MIN_QUIET_RELISTS and quiet > (BACKOFF_QUIET_SECONDS if step.ends_backoff else LONG_QUIET_SECONDS)

    def _clean_up(self) -> None:
        for side in self._sides:
            for fault in list(side.record.faults):
                side.record.lift(fault)
            if not side.record.is_gone:
                side.delete(grace_seconds=1)
        deadline = time.monotonic() + STEP_TIMEOUT_SECONDS
        while any(leftovers := [self._leftovers(side) for side in self._sides]):
            if time.monotonic() > deadline:
                self._outcome.differences["left behind"] = Difference("left behind", *map(str, leftovers))
                return
            time.sleep(POLL_SECONDS)

    def _leftovers(self, side: Side) -> list[str]:
        present = {"pod": not side.record.is_gone, "cgroup": side.has_cgroup(), "directory": side.pod_directory().exists()}
        return [name for name, is_present in present.items() if is_present]
