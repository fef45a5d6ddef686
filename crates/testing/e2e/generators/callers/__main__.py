"""Sends seeded requests from many callers to servers on this machine that accept the tokens in tokens.csv.

Exits with 1 if a caller gets more than it was granted, if a difference is not in known.txt, or if too few requests succeed.
"""

import argparse
import sys
from pathlib import Path

from service_network.shared import Report

from .comparison import Comparison, Examples
from .connections import Pool
from .coverage import OF_COMPARISON, OF_OWN_ROUTES, Coverage
from .own_routes import OwnRoutes
from .policy import compare_policies
from .server import Server
from .world import World

REQUESTS_PER_SCENARIO = 1000


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="callers", description=__doc__)
    parser.add_argument("--authority", type=Path, required=True, help="CA certificate of the servers")
    parser.add_argument("--port", type=int, required=True, help="port of Skiff's API server")
    parser.add_argument("--seed", type=int, default=0, help="seed of the first scenario; each next one adds 1")
    parser.add_argument("--scenarios", type=int, default=1, help=f"each has {REQUESTS_PER_SCENARIO} requests")
    checks = parser.add_subparsers(required=True)

    stock = checks.add_parser("stock", help="compare two API servers without controllers")
    stock.add_argument("--stock-port", type=int, required=True)
    stock.set_defaults(check=compare_with_stock)

    own = checks.add_parser("own-routes", help="check `skiff server` against the model of the grants")
    own.add_argument("--node", required=True, help="a node that can run pods")
    own.add_argument("--image", required=True, help="an image with `sleep`")
    own.set_defaults(check=check_own_routes)
    return parser.parse_args()


def compare_with_stock(options: argparse.Namespace, skiff: Server, seeds: range, report: Report) -> Coverage:
    stock = Server(Pool(options.stock_port, options.authority))
    stock.prepare()
    compare_policies(skiff, stock, report)

    refused = skiff.find_refused_characters()
    for character in sorted(set(refused) - set(stock.find_refused_characters())):
        report.add_difference(f"refused {character!r} in a name", "a new ClusterRole", "refused", "accepted")

    coverage = Coverage(OF_COMPARISON)
    examples: Examples = {}
    for seed in seeds:
        Comparison(skiff, stock, World(seed, [], refused), report, examples).run(REQUESTS_PER_SCENARIO, coverage)
    return coverage


def check_own_routes(options: argparse.Namespace, skiff: Server, seeds: range, report: Report) -> Coverage:
    coverage = Coverage(OF_OWN_ROUTES)
    check = OwnRoutes(skiff, report, coverage)
    check.prepare(options.node, options.image)
    for seed in seeds:
        check.run(seed, REQUESTS_PER_SCENARIO)
    return coverage


def main() -> bool:
    options = parse_options()
    report = Report(Path(__file__).parent / "known.txt")
    skiff = Server(Pool(options.port, options.authority))
    skiff.prepare()

    coverage: Coverage = options.check(options, skiff, range(options.seed, options.seed + options.scenarios), report)
    is_clean = report.print_summary(options.scenarios)
    return coverage.print_summary() and is_clean


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
