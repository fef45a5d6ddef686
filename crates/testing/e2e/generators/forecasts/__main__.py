"""Runs scenarios in batches: creates them, forecasts each change, makes all changes with kubectl, and compares."""

import argparse
import json
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from control_loops import manifests
from control_loops.api import STRATEGIC_PATCH, wait_until
from control_loops.cluster import Cluster
from control_loops.kinds import NAMESPACE, NODE, POD, PRIORITY_CLASS, SCENARIO_LABEL, SERVICE_ACCOUNT, Json
from control_loops.process import exit_now

from . import effects
from .scenario import Generator, Scenario
from .world import WORKLOADS, State, World

BATCH_SIZE = 10
#: Longer than a pod's start, and than the five seconds after which kubectl retries an eviction and a namespace is emptied.
QUIET_SECONDS = 7
#: How much longer a batch gets if it differs from a forecast, since a controller may be backing off.
PATIENCE_SECONDS = 25
KUBECTL_FLAGS = {"drain": ["--ignore-daemonsets", "--force"], "delete": ["--wait=false"], "apply": ["--validate=false"]}

parser = argparse.ArgumentParser(prog="forecasts", description=__doc__)
parser.add_argument("--kubeconfig", type=Path, required=True, help="of a stock API server without controllers")
parser.add_argument("--skiff-binary", required=True)
parser.add_argument("--stock-binaries", required=True)
parser.add_argument("--logs", type=Path, required=True)
parser.add_argument("--seed", type=int, default=0, help="the number of the first scenario")
parser.add_argument("--scenarios", type=int, default=500)
parser.add_argument("--without-ties", action="store_true", help="only scenarios with one possible outcome, which must all agree")
options = parser.parse_args()
KUBECTL = ["kubectl", f"--kubeconfig={options.kubeconfig}"]


def as_list(objects: list[Json]) -> str:
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})


def wait_until_quiet(world: World, seconds: int) -> None:
    world.last_change = time.monotonic()
    wait_until("nothing changes", lambda: time.monotonic() - world.last_change > seconds, 600)


def create(world: World, batch: list[Scenario]) -> None:
    def apply(objects: list[Json]) -> None:
        command = [*KUBECTL, "apply", "--validate=false", "-f", "-"]
        subprocess.run(command, input=as_list(objects), text=True, stdout=subprocess.DEVNULL, check=True)

    def is_prepared(scenario: Scenario) -> bool:
        with world.lock:
            is_tainted = any(node["spec"].get("taints") for node in world.states[scenario.name].all(NODE))
        return not is_tainted and world.api.send("GET", SERVICE_ACCOUNT.path(scenario.name, "default")).ok

    def is_running(scenario: Scenario) -> bool:
        with world.lock:
            state = world.states[scenario.name]
            return any(map(state.all, WORKLOADS)) and effects.shortfall(state, "w0") == (0, 0, 0)

    objects = [thing for scenario in batch for thing in scenario.objects]
    apply([thing for thing in objects if "namespace" not in thing["metadata"]])
    wait_until("nodes and namespaces can take pods", lambda: all(map(is_prepared, batch)))
    # Nothing retries a bare pod that a quota refuses.
    apply(sorted((thing for thing in objects if "namespace" in thing["metadata"]), key=lambda thing: thing["kind"] != POD.name))
    if options.without_ties:
        wait_until("all pods are ready", lambda: all(map(is_running, batch)))
    wait_until_quiet(world, 4)


def forecast(scenario: Scenario) -> Json:
    command = [options.skiff_binary, "what-if", scenario.verb, *scenario.arguments, "-n", scenario.name, "-o", "json", KUBECTL[1]]
    command += ["--trials=1"] if options.without_ties else []
    result = subprocess.run(command, input=as_list(scenario.release), text=True, capture_output=True, check=False)
    report = json.loads(result.stdout or "{}")
    if "findings" not in report or result.returncode != ["safe", "unsafe", "unknown"].index(report["verdict"]):
        sys.exit(f"{scenario.name}: exit code {result.returncode}: {result.stderr}")
    return report


class Attempt:
    """A change that is being made."""

    def __init__(self, world: World, scenario: Scenario, report: Json) -> None:
        self.world = world
        self.scenario = scenario
        self.report = report
        self.process = None
        with world.lock:
            state = world.states[scenario.name] = State(world.states[scenario.name].objects)
            self.before = State(dict(state.objects))
            state.note_readiness()
            if scenario.verb == "lose":
                state.lost_nodes = set(scenario.arguments)
                state.note_readiness()

        for node in state.lost_nodes:
            patch = {"status": {"conditions": [manifests.ready_condition("Unknown")]}}
            world.api.require("PATCH", NODE.path(name=node) + "/status", patch, STRATEGIC_PATCH)
        if scenario.verb != "lose":
            release = options.logs / f"{scenario.name}.json"
            release.write_text(as_list(scenario.release))
            command = [*KUBECTL, scenario.verb, *scenario.arguments, "-n", scenario.name, *KUBECTL_FLAGS.get(scenario.verb, [])]
            with release.open() as source, (options.logs / "kubectl.log").open("ab") as log:
                self.process = subprocess.Popen(command, stdin=source, stdout=log, stderr=log)

    def happened(self) -> set[str]:
        has_completed = self.process is None or self.process.poll() == 0
        with self.world.lock:
            return effects.observed(self.scenario, self.before, self.world.states[self.scenario.name], has_completed)

    def agrees(self) -> bool:
        return effects.evaluate(self.report, self.happened()).startswith("agreed")


def run_batch(world: World, batch: list[Scenario], results: Counter[str]) -> None:
    create(world, batch)
    reports = [forecast(scenario) for scenario in batch]
    attempts = [Attempt(world, scenario, report) for scenario, report in zip(batch, reports, strict=True)]
    wait_until_quiet(world, QUIET_SECONDS)
    if not all(attempt.agrees() for attempt in attempts):
        wait_until_quiet(world, PATIENCE_SECONDS * (3 if options.without_ties else 1))

    for attempt in attempts:
        result = effects.evaluate(attempt.report, attempt.happened())
        results[result] += 1
        if not attempt.agrees():
            print(f"{attempt.scenario.name}: {result}: {attempt.report['change']} led to {sorted(attempt.happened())}")
            for finding in attempt.report["findings"]:
                print(f"    {finding['message']} {finding['reasons']}")
        if attempt.process:
            attempt.process.kill()
            attempt.process.wait()


def remove(world: World, batch: list[Scenario]) -> None:
    with world.lock:
        for scenario in batch:
            world.states[scenario.name].lost_nodes.clear()
            for pod in world.states[scenario.name].all(POD):
                world.schedule(pod)

    command = [*KUBECTL, "delete", "namespaces,nodes,persistentvolumes", "--selector", SCENARIO_LABEL, "--wait=false"]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    names = [scenario.name for scenario in batch]
    wait_until("the batch is gone", lambda: not any((NAMESPACE, name) in world.states[name].objects for name in names), 600)


def main() -> None:
    programs = {"controllers": "kube-controller-manager", "scheduler": "kube-scheduler"}
    commands = {component: [f"{options.stock_binaries}/{program}"] for component, program in programs.items()}
    # The pods of a lost node leave their quota only at a resync.
    commands["controllers"].append("--resource-quota-sync-period=5s")
    cluster = Cluster("stock", options.kubeconfig, commands, options.logs)
    # Without a healthy node, the node lifecycle controller would take a loss for its own partition.
    cluster.api.require("POST", NODE.path(), manifests.node("healthy", labels={}))
    for priority_class in manifests.priority_classes():
        cluster.api.require("POST", PRIORITY_CLASS.path(), priority_class)

    results: Counter[str] = Counter()
    numbers = range(options.seed, options.seed + options.scenarios)
    cluster.start_controllers()
    try:
        cluster.wait_for_controllers()
        world = World(cluster.api)
        for first in range(0, len(numbers), BATCH_SIZE):
            batch = [Generator(number, options.without_ties).generate() for number in numbers[first : first + BATCH_SIZE]]
            run_batch(world, batch, results)
            print(f"after {results.total()}: {dict(sorted(results.items()))}", flush=True)
            if results.total() < len(numbers):
                remove(world, batch)
    finally:
        cluster.kill_controllers()

    agreed = sum(count for result, count in results.items() if result.startswith("agreed"))
    if results["false safe"] or agreed < len(numbers) * (1 if options.without_ties else 0.98):
        sys.exit(f"{agreed} of {len(numbers)} forecasts agreed")
    exit_now(True)


main()
