"""Runs seeded scenarios against both clusters. Exits with 1 if a difference is not in known.txt."""

import argparse
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from .cluster import Cluster
from .families import FAMILIES, family_of
from .process import exit_now
from .runner import Outcome, Runner

#: A feature of Skiff's controllers that is off by default in the stock version. The stock API server needs it too.
STOCK_FEATURE_GATES = "--feature-gates=DeploymentReplicaSetTerminatingReplicas=true,StorageCapacityScoring=true"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="control_loops", description=__doc__)
    parser.add_argument("--skiff", type=Path, required=True, help="kubeconfig of Skiff's API server")
    parser.add_argument("--stock", type=Path, required=True, help="kubeconfig of the stock API server")
    parser.add_argument("--skiff-binary", required=True)
    parser.add_argument("--stock-binaries", type=Path, required=True, help="directory of the stock programs")
    parser.add_argument("--logs", type=Path, required=True, help="directory for the logs of controllers and schedulers")
    parser.add_argument("--seed", type=int, default=0, help="seed of the first scenario; each next one adds 1")
    parser.add_argument("--scenarios", type=int, default=1)
    parser.add_argument("--also", type=int, nargs="*", default=[], metavar="SEED", help="further seeds to run")
    parser.add_argument("--family", action="append", choices=list(FAMILIES), help="run only the seeds of this family")
    parser.add_argument("--concurrency", type=int, default=20, help="how many scenarios run at once")
    parser.add_argument("--show-known", action="store_true", help="print known differences too")
    return parser.parse_args()


def read_known_signatures() -> set[str]:
    """Indented lines are signatures or seeds, below their reason."""
    lines = (Path(__file__).parent / "known.txt").read_text().splitlines()
    return {line.strip() for line in lines if line.startswith("  ")}


def print_outcome(outcome: Outcome, signatures: set[str]) -> None:
    print(f"seed {outcome.seed}, {family_of(outcome.seed)}")
    for description in outcome.steps:
        print(f"    step: {description}")
    for difference in outcome.differences:
        if difference.signature in signatures:
            print(f"  {difference.signature}\n    Skiff: {difference.skiff}\n    stock: {difference.stock}")
    sys.stdout.flush()


def run_scenarios(runner: Runner, seeds: list[int], options: argparse.Namespace, known: set[str]) -> bool:
    """Returns whether every difference is known."""
    counts: Counter[str] = Counter()
    unconfirmed: Counter[str] = Counter()
    steps = 0
    pool = ThreadPoolExecutor(options.concurrency)
    try:
        futures = [pool.submit(runner.run, seed) for seed in seeds]
        for finished, future in enumerate(as_completed(futures), start=1):
            outcome = future.result()
            if finished % 100 == 0:
                print(f"{finished} of {len(seeds)} scenarios have run", flush=True)
            signatures = {difference.signature for difference in outcome.differences}
            if (listed := f"seed {outcome.seed}") in known and not signatures <= known:
                signatures = {listed}
            if shown := signatures if options.show_known else signatures - known:
                print_outcome(outcome, shown)
            counts.update(signatures)
            unconfirmed.update([family_of(outcome.seed)] if outcome.unconfirmed else [])
            steps += len(outcome.steps)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    print(f"{len(seeds)} scenarios with {steps} steps")
    print(f"differed at first, and not when repeated more slowly: {dict(unconfirmed)}")
    for signature, count in sorted(counts.items()):
        print(f"{'known' if signature in known else 'NEW'}, in {count} scenarios: {signature}")
    return counts.keys() <= known


def main(options: argparse.Namespace) -> bool:
    all_seeds = [*options.also, *range(options.seed, options.seed + options.scenarios)]
    seeds = [seed for seed in all_seeds if not options.family or family_of(seed) in options.family]
    if not seeds:
        sys.exit("no scenario matches the options")
    programs = {"controllers": "kube-controller-manager", "scheduler": "kube-scheduler"}
    skiff_commands = {component: [options.skiff_binary, program] for component, program in programs.items()}
    stock_commands = {
        component: [str(options.stock_binaries / program), STOCK_FEATURE_GATES] for component, program in programs.items()
    }
    # With its two workers, the stock DaemonSet controller falls behind the other scenarios' node changes.
    stock_commands["controllers"].append("--concurrent-daemonset-syncs=10")
    skiff = Cluster("skiff", options.skiff, skiff_commands, options.logs)
    stock = Cluster("stock", options.stock, stock_commands, options.logs)
    known = read_known_signatures()
    # A restart costs the stock programs several seconds of CPU time, so the scenarios that run at once share one.
    runner = Runner(skiff, stock, known, restart_interval_seconds=1.5 * options.concurrency)
    try:
        skiff.prepare()
        stock.prepare()
        runner.restart_controllers()
        return run_scenarios(runner, seeds, options, known)
    finally:
        skiff.kill_controllers()
        stock.kill_controllers()


if __name__ == "__main__":
    exit_now(main(parse_options()))
