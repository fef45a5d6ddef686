"""Runs seeded scenarios against Skiff and the stock program. Exits with 1 if a difference is not in known.txt.

It needs root, an API server without controllers, and a network namespace of its own.
"""

import argparse
import sys
from contextlib import ExitStack
from pathlib import Path

from control_loops.cluster import connect

from .dns.comparison import DnsComparison
from .proxy.comparison import ProxyComparison
from .shared import Programs, Report


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="service_network", description=__doc__)
    parser.add_argument("subject", choices=["dns", "nftables", "iptables"], help="the DNS server, or a proxy mode")
    parser.add_argument("--kubeconfig", type=Path, required=True, help="for the generator")
    parser.add_argument("--node-kubeconfig", type=Path, required=True, help="for the programs, with the server 172.30.0.2")
    parser.add_argument("--skiff-binary", required=True)
    parser.add_argument("--stock-binary", required=True, help="coredns or kube-proxy")
    parser.add_argument("--logs", type=Path, required=True, help="directory for configuration files and logs")
    parser.add_argument("--seed", type=int, default=0, help="seed of the first scenario; each next one adds 1")
    parser.add_argument("--scenarios", type=int, default=1)
    parser.add_argument("--proxy-arg", action="append", default=[], help="a flag for both proxies, without its dashes")
    return parser.parse_args()


def main(options: argparse.Namespace) -> bool:
    api = connect(options.kubeconfig)
    report = Report(Path(__file__).parent / "known.txt")
    with ExitStack() as cleanup:
        programs = Programs(options.skiff_binary, options.stock_binary, options.node_kubeconfig, options.logs, cleanup)
        comparison: DnsComparison | ProxyComparison
        if options.subject == "dns":
            comparison = DnsComparison(api, programs, report)
        else:
            comparison = ProxyComparison(api, programs, report, options.subject, options.proxy_arg)
        for seed in range(options.seed, options.seed + options.scenarios):
            comparison.run_scenario(seed)
    return report.print_summary(options.scenarios)


if __name__ == "__main__":
    sys.exit(0 if main(parse_options()) else 1)
