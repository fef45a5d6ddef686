"""Takes both clusters through a scenario in lockstep, and compares them after each step."""

import threading
import time
from collections.abc import Container
from dataclasses import dataclass, field

from . import families, steps
from .api import wait_until
from .cluster import Cluster
from .compare import Difference, compare_objects, compare_safety
from .kinds import BUDGET, COMPARED, DAEMON_SET, EVENT, NAMESPACE, NODE, SERVICE_ACCOUNT, STORAGE_CLASS, VOLUME, name_of
from .scenario import RESTART, Scope, Step
from .summary import summarize
from .view import View

POLL_SECONDS = 0.1
#: The stock controllers overlook a pod that leaves a budget, the scaling of its owner, and a node change that starts or stops no pod.
KINDS_WITH_STALE_STATUS = (BUDGET, DAEMON_SET)
#: The stock namespace controller starts on a deleted namespace after this time.
NAMESPACE_CONTROLLER_DELAY_SECONDS = 5


@dataclass(frozen=True)
class Pace:
    #: The clusters have settled once they are alike and nothing has changed for this long.
    quiet_seconds: float
    #: They differ once they are not alike and nothing has changed for this long.
    patience_seconds: float


# A cluster that is slow to react looks settled, and some outcomes depend on a race or a tie in either cluster.
# So a difference counts only if it shows again at each slower pace.
PACES = [Pace(0.5, 5), Pace(1.5, 12), Pace(3, 20)]


@dataclass
class Outcome:
    seed: int
    #: The descriptions of the steps that ran.
    steps: list[str] = field(default_factory=list)
    differences: list[Difference] = field(default_factory=list)
    #: The differences of earlier attempts that did not show again.
    unconfirmed: list[Difference] = field(default_factory=list)


class Runner:
    def __init__(self, skiff: Cluster, stock: Cluster, known: Container[str], restart_interval_seconds: float) -> None:
        """A scenario goes on after a known difference in a field, and ends with any other."""
        self._clusters = [skiff, stock]
        self._known = known
        self._restart_interval_seconds = restart_interval_seconds
        self._restart_lock = threading.Lock()
        self._restarts_begun = 0
        self._is_restarting = False
        self._restarted_at = 0.0
        self._run_id = f"{int(time.time()) % 4096:x}"

    def restart_controllers(self) -> None:
        """Returns after a restart that began after the call."""
        begun_before = self._restarts_begun
        with self._restart_lock:
            if self._restarts_begun > begun_before:
                return
            if self._restarts_begun:
                time.sleep(max(0, self._restarted_at + self._restart_interval_seconds - time.monotonic()))
            self._restarts_begun += 1
            self._is_restarting = True
            for cluster in self._clusters:
                cluster.kill_controllers()
                cluster.start_controllers()
            for cluster in self._clusters:
                cluster.wait_for_controllers()
            self._restarted_at = time.monotonic()
            self._is_restarting = False

    def run(self, seed: int) -> Outcome:
        earlier: list[Difference] = []
        for attempt, pace in enumerate(PACES):
            outcome = self._attempt(seed, f"s{seed}-{self._run_id}-{attempt}", pace)
            if all(difference.signature in self._known for difference in outcome.differences):
                outcome.unconfirmed = earlier
                break
            earlier = outcome.differences
        return outcome

    def _attempt(self, seed: int, name: str, pace: Pace) -> Outcome:
        scopes = [Scope(cluster, name, View()) for cluster in self._clusters]
        outcome = Outcome(seed)
        try:
            for scope in scopes:
                _create_namespace(scope)
            for step in families.generate(seed, name):
                outcome.steps.append(step.description)
                differences = self._run_step(step, scopes, pace)
                outcome.differences += [difference for difference in differences if difference not in outcome.differences]
                if not all(map(self._is_tolerated, differences)):
                    break
        except Exception as error:
            error.add_note(f"in scenario {name}, after the steps {outcome.steps}")
            raise
        for scope in scopes:
            _clean_up(scope)
        return outcome

    def _is_tolerated(self, difference: Difference) -> bool:
        return difference.signature.startswith("field ") and difference.signature in self._known

    def _run_step(self, step: Step, scopes: list[Scope], pace: Pace) -> list[Difference]:
        for scope in scopes:
            scope.view.begin_step()
        if step is RESTART:
            self.restart_controllers()
        skiff, stock = scopes
        skiff_result = _result_of(step, skiff)
        stock_result = _result_of(step, stock)
        if skiff_result != stock_result:
            return [Difference(f"result of {' '.join(step.description.split()[:2])}", str(skiff_result), str(stock_result))]
        differences = self._settle(step, skiff.view, stock.view, pace)
        if _refresh_stale_statuses(stock, differences):
            differences = self._settle(step, skiff.view, stock.view, pace)
        return differences + list(compare_safety(step, skiff.view.trace, stock.view.trace))

    def _settle(self, step: Step, skiff: View, stock: View, pace: Pace) -> list[Difference]:
        started_at = time.monotonic()
        time.sleep(step.min_seconds)
        compared_at = 0.0
        differences: list[Difference] = []
        # Controllers that never stop writing differ from those that do.
        while time.monotonic() < started_at + step.min_seconds + step.extra_patience_seconds + 120:
            time.sleep(POLL_SECONDS)
            changed_at = max(started_at, skiff.changed_at, stock.changed_at, self._restarted_at)
            quiet_seconds = time.monotonic() - changed_at
            if self._is_restarting or quiet_seconds < pace.quiet_seconds:
                continue
            if compared_at < changed_at:
                compared_at = time.monotonic()
                summaries = (summarize(view, with_nodes=not step.reaches_any_nodes) for view in (skiff, stock))
                differences = list(compare_objects(*summaries))
            if all(map(self._is_tolerated, differences)) or quiet_seconds > pace.patience_seconds + step.extra_patience_seconds:
                return differences
        last_changes = (f"last change {time.monotonic() - view.changed_at:.1f} s ago" for view in (skiff, stock))
        return [Difference("never settles", *last_changes)]


def _result_of(step: Step, scope: Scope) -> object:
    try:
        return step.action(scope)
    except TimeoutError as error:
        # It names the cluster, so that two timeouts are a difference too.
        return f"{scope.cluster.name} {error}"


def _refresh_stale_statuses(stock: Scope, differences: list[Difference]) -> bool:
    """Touches the stock objects whose status may be stale, and returns whether there were any. Skiff's get no such help."""
    signatures = [difference.signature for difference in differences]
    kinds = [kind for kind in KINDS_WITH_STALE_STATUS if any(each.startswith(f"field {kind.name} status") for each in signatures)]
    for kind in kinds:
        for thing in stock.view.all(kind):
            for value in ("now", None):
                steps.outcome(stock.patch(kind, name_of(thing), {"metadata": {"labels": {"refresh": value}}}))
    return bool(kinds)


def _create_namespace(scope: Scope) -> None:
    scope.cluster.views[scope.name] = scope.view
    steps.outcome(scope.create(NAMESPACE, {"metadata": {"name": scope.name}}))
    wait_until("the namespace has a service account", lambda: scope.view.get(SERVICE_ACCOUNT, "default"))


def _clean_up(scope: Scope) -> None:
    """Deletes all that the scenario has made.

    Leaving that to the stock namespace controller would cost more than the scenario, and it would fall behind.
    """
    api = scope.cluster.api
    scope.view.holds_terminations = False
    scope.delete(NAMESPACE, scope.name)
    # Owners go first, so that they do not replace their dependents.
    for kind in reversed(COMPARED):
        things = scope.view.all(kind)
        for thing in things:
            steps.remove_hold(kind, name_of(thing)).action(scope)
            if kind in (NODE, VOLUME, STORAGE_CLASS):
                scope.delete(kind, name_of(thing))
        if things and kind.namespaced:
            api.send("DELETE", kind.path(scope.name), {"gracePeriodSeconds": 0, "propagationPolicy": "Background"})
    api.send("DELETE", EVENT.path(scope.name))
    if _becomes_empty(scope.view):
        api.send("PUT", f"{NAMESPACE.path(name=scope.name)}/finalize", {"metadata": {"name": scope.name}, "spec": {}})
    del scope.cluster.views[scope.name]


def _becomes_empty(view: View) -> bool:
    deadline = time.monotonic() + NAMESPACE_CONTROLLER_DELAY_SECONDS
    while any(view.all(kind) for kind in COMPARED if kind.namespaced):
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True
