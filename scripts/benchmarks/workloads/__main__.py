"""Runs one workload and prints its figures."""

import argparse
from pathlib import Path

from . import encodings, fleet, growth, informers, operators
from .cluster import Cluster

parser = argparse.ArgumentParser(prog="python3 -m workloads")
parser.add_argument("workload", choices=["fleet", "steps", "heartbeats", "rest", "reconnect", "encodings", "informers", "growth", "operators"])
parser.add_argument("--kubeconfig", type=Path, required=True)
parser.add_argument("--pids", type=int, nargs="+", required=True, help="the processes of the control plane")
parser.add_argument("--apps", type=int, default=100)
parser.add_argument("--replicas", type=int, default=10)
parser.add_argument("--roll-every", type=int, default=1, metavar="N", help="roll only every Nth application")
parser.add_argument("--crds", type=Path, help="for operators: a directory with Lists of CRDs; without it they are synthetic")
parser.add_argument("--objects", type=int, default=50_000, help="for operators: the number of custom resources")
parser.add_argument("--since", type=float, default=0, help="for reconnect: the Unix time of the restart")
parser.add_argument("--ready-at", type=float, default=0, help="for reconnect: the Unix time at which the API server was ready")
parser.add_argument("--nodes-pid", type=int, help="for reconnect: the process of the hollow nodes")
parser.add_argument("--timeout", type=float, default=3600, help="seconds to wait for a rollout")
flags = parser.parse_args()
if flags.roll_every < 1:
    parser.error("--roll-every must be at least 1")
cluster = Cluster(flags.kubeconfig, flags.pids, flags.timeout)
match flags.workload:
    case "fleet":
        fleet.deploy_and_roll(cluster, flags.apps, flags.replicas, flags.roll_every)
    case "steps":
        fleet.deploy_in_steps(cluster, flags.apps, flags.replicas, flags.roll_every)
    case "heartbeats":
        fleet.report_heartbeats(cluster)
    case "operators":
        operators.measure(cluster, flags.crds, flags.objects)
    case "rest":
        fleet.memory_at_rest(cluster, flags.apps, flags.replicas)
    case "reconnect":
        fleet.reconnect(cluster, flags.since, flags.ready_at, flags.nodes_pid)
    case "encodings":
        encodings.measure(cluster)
    case "informers":
        informers.measure(cluster, flags.kubeconfig)
    case "growth":
        growth.measure(cluster)
