"""Runs one kind of workload against servers that it starts."""

import argparse
from pathlib import Path

from . import capped, churn
from .server import Host


def main() -> None:
    parser = argparse.ArgumentParser(prog="longevity", description=__doc__)
    parser.add_argument("--binary", type=Path, required=True)
    parser.add_argument("--directory", type=Path, required=True, help="for data directories and logs")
    parser.add_argument("--cgroup", required=True, help="the name of a memory cgroup to create")
    workloads = parser.add_subparsers(dest="workload", required=True)
    under_cap = workloads.add_parser("capped", help=capped.__doc__)
    under_cap.add_argument("--seed", type=int, default=0)
    under_cap.add_argument("--scenarios", type=int, default=1)
    workloads.add_parser("churn", help=churn.__doc__).add_argument("--seconds", type=int, default=3600)
    flags = parser.parse_args()
    host = Host(flags.binary, flags.directory, flags.cgroup)
    if flags.workload == "churn":
        churn.run(host, flags.seconds)
    else:
        for seed in range(flags.seed, flags.seed + flags.scenarios):
            capped.run(host, seed)


main()
