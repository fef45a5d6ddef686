"""Runs seeded pods on both kubelets. Exits with 1 if a difference that repeats is not in known.txt."""

import argparse
import json
import sys
import threading
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from control_loops.api import Api
from control_loops.process import exit_now

from . import http_handlers
from .compare import Difference, KnownDifferences
from .csi_driver import DRIVERS
from .images import build_archive
from .node import Node, NodeSettings
from .pods import PodGenerator
from .protos import Protos
from .restart_times import compare_restart_times
from .scenario import Outcome, includes_restart
from .wave import BLOCK_SIZE, Wave, restarted_programs, wait_for_kubelets

DEFAULT_RUNTIME = f"sh {Path(__file__).with_name('containerd.sh')}"
STOCK_CONFIG = {
    "featureGates": {
        # Features that Skiff has, and that are off by default in 1.34.
        "ContainerRestartRules": True,
        "HostnameOverride": True,
        "KubeletCrashLoopBackOffMax": True,
        # The default of 1.34. The proxy's pulls return a preloaded image, which stock would then pull under every name.
        "KubeletEnsureSecretPulledImages": False,
    },
    # From 1.35 on, the stock kubelet otherwise refuses a host with cgroup v1.
    "failCgroupV1": False,
    "kubeAPIQPS": 1000,
    "kubeAPIBurst": 1000,
    "volumePluginDir": "/run/flex-volumes",
}
STOCK_FLAGS = [
    # By default a container's last state is lost at some moment after its successor has exited too.
    "--maximum-dead-containers-per-container=2",
    # Saves CPU time.
    "--housekeeping-interval=1m",
]
MAX_PRINTED_CHARACTERS = 400


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="kubelets", description=__doc__)
    parser.add_argument("--kubeconfigs", type=Path, required=True, help="directory of certificates.sh, with both nodes")
    parser.add_argument("--skiff-binary", required=True)
    parser.add_argument("--stock-binary", type=Path, required=True, help="the stock kubelet")
    parser.add_argument("--skiff-runtime", default=DEFAULT_RUNTIME, help="command that runs the runtime of Skiff's kubelet")
    parser.add_argument("--stock-runtime", default=DEFAULT_RUNTIME, help="command that runs the runtime of the stock kubelet")
    parser.add_argument("--logs", type=Path, required=True, help="directory for the logs of kubelets and runtimes")
    parser.add_argument("--cgroup-prefix", required=True, help="start of the names of both nodes' cgroup roots")
    parser.add_argument("--seed", type=int, default=0, help="seed of the first pod; each next one adds 1")
    parser.add_argument("--scenarios", type=int, default=1)
    parser.add_argument("--also", type=int, nargs="*", default=[], metavar="SEED", help="further seeds to run")
    parser.add_argument("--concurrency", type=int, default=20, help="how many scenarios run at once")
    parser.add_argument("--repetitions", type=int, default=2, help="how often a new difference must show again")
    parser.add_argument("--verbose", action="store_true", help="also print pods, and differences that may not repeat")
    return parser.parse_args()


def create_nodes(options: argparse.Namespace) -> list[Node]:
    """Skiff's node and the stock one. Their names have the same length, which an FQDN's limit depends on."""
    pki = options.kubeconfigs
    api = Api("127.0.0.1:6443", pki / "ca.crt", pki / "admin.crt", pki / "admin.key")
    for name, (_, spec) in DRIVERS.items():
        full_spec = {"attachRequired": False, "volumeLifecycleModes": ["Persistent", "Ephemeral"], **spec}
        api.require("POST", "/apis/storage.k8s.io/v1/csidrivers", {"metadata": {"name": name}, "spec": full_spec})
    protos = Protos(options.stock_binary)
    archive = build_archive()
    nodes = []
    for name, command, config, subdirectory, runtime in [
        ("by-skiff", [options.skiff_binary, "kubelet"], {}, "agent", options.skiff_runtime),
        ("by-stock", [str(options.stock_binary), *STOCK_FLAGS], STOCK_CONFIG, "", options.stock_runtime),
    ]:
        cgroup_root = f"{options.cgroup_prefix}-{name}"
        settings = NodeSettings(name, command, config, subdirectory, runtime, cgroup_root, pki / f"{name}.kubeconfig", options.logs)
        nodes.append(Node(settings, api, protos, archive))
    return nodes


def print_differences(differences: Iterable[Difference]) -> None:
    for difference in differences:
        print(f"  {difference.signature}")
        print(f"    Skiff: {difference.skiff[:MAX_PRINTED_CHARACTERS]}\n    stock: {difference.stock[:MAX_PRINTED_CHARACTERS]}")


class Run:
    def __init__(self, options: argparse.Namespace, nodes: list[Node]) -> None:
        self._options = options
        self._nodes = nodes
        self._known = KnownDifferences()
        self._known_counts: Counter[str] = Counter()
        self._new_counts: Counter[str] = Counter()
        #: The new signatures that every run of a seed has shown so far.
        self._suspects: dict[int, set[str]] = {}
        self._unconfirmed: list[int] = []
        self._pending: list[Outcome] = []
        self._lock = threading.Lock()

    def run(self, seeds: list[int]) -> bool:
        """Returns whether every difference is known."""
        self._pending = [Outcome(seed, 0) for seed in seeds]
        finished = 0
        steps = 0
        while self._pending:
            programs, outcomes = self._take_wave()
            wave = Wave(self._nodes, self._known, self._options.concurrency, programs)
            self._count_node_differences(wave.run(outcomes, self._report))
            first_runs = [outcome for outcome in outcomes if outcome.repetition == 0]
            finished += len(first_runs)
            steps += sum(len(outcome.steps) for outcome in first_runs)
            print(f"{finished} of {len(seeds)} pods have run, with {steps} steps; {len(self._suspects)} to repeat", flush=True)
        self._count_node_differences(compare_restart_times(self._nodes, self._options.repetitions))
        print(f"differed at first, and not when repeated more slowly: seeds {self._unconfirmed}")
        for label, counts in (("known", self._known_counts), ("NEW", self._new_counts)):
            for signature, count in sorted(counts.items()):
                print(f"{label}, {count} times: {signature}")
        return not self._new_counts

    def _take_wave(self) -> tuple[tuple[str, ...], list[Outcome]]:
        """A block of seeds, and the repetitions that fit what it restarts."""
        first = next((outcome for outcome in self._pending if outcome.repetition == 0), self._pending[0])
        programs = restarted_programs(first.seed)

        def fits(outcome: Outcome) -> bool:
            return not includes_restart(outcome.seed) or restarted_programs(outcome.seed) == programs

        first_runs = [outcome for outcome in self._pending if outcome.repetition == 0 and fits(outcome)]
        repetitions = [outcome for outcome in self._pending if outcome.repetition > 0 and fits(outcome)]
        outcomes = [*repetitions, *first_runs[:BLOCK_SIZE]]
        self._pending = [outcome for outcome in self._pending if outcome not in outcomes]
        return programs, outcomes

    def _report(self, outcome: Outcome) -> None:
        with self._lock:
            if self._must_repeat(outcome):
                self._pending.append(Outcome(outcome.seed, outcome.repetition + 1))
            sys.stdout.flush()

    def _count_node_differences(self, differences: list[Difference]) -> None:
        new = [difference for difference in differences if not self._known.match(difference.signature)]
        print_differences(new)
        self._new_counts.update(difference.signature for difference in new)

    def _must_repeat(self, outcome: Outcome) -> bool:
        """Counts and prints an outcome, unless it has a new difference that may be a race."""
        matches = {signature: self._known.match(signature) for signature in outcome.differences}
        if outcome.repetition == 0:
            self._known_counts.update({line for line in matches.values() if line})
        new = {signature for signature, line in matches.items() if line is None}
        new &= self._suspects.pop(outcome.seed, new)
        if not new:
            self._unconfirmed += [outcome.seed] if outcome.repetition else []
            return False
        is_confirmed = outcome.repetition == self._options.repetitions
        if is_confirmed or self._options.verbose:
            print(f"seed {outcome.seed}{'' if is_confirmed else ', to be repeated'}")
            if self._options.verbose:
                print(f"    pod: {json.dumps(PodGenerator(outcome.seed, 'pod').generate().manifest['spec'])}")
            for description in outcome.steps:
                print(f"    step: {description}")
            print_differences(difference for signature, difference in outcome.differences.items() if signature in new)
        if is_confirmed:
            self._new_counts.update(new)
        else:
            self._suspects[outcome.seed] = new
        return not is_confirmed


def main(options: argparse.Namespace) -> bool:
    seeds = list(dict.fromkeys([*options.also, *range(options.seed, options.seed + options.scenarios)]))
    if not seeds:
        sys.exit("no scenario matches the options")
    nodes = create_nodes(options)
    try:
        http_handlers.serve({node.name: node.records for node in nodes})
        for node in nodes:
            node.start_runtime()
            node.start_kubelet()
        wait_for_kubelets(nodes)
        return Run(options, nodes).run(seeds)
    finally:
        for node in nodes:
            node.stop()


if __name__ == "__main__":
    exit_now(main(parse_options()))
