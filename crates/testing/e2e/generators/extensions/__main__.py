"""`prepare` writes the files that both servers are started with. `compare` exits with 1 on a difference that is not known."""

import argparse
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from chains.issuing import openssl
from control_loops.process import exit_now
from service_network.shared import Report

from . import aggregation, conversion, responses, reviews
from .backend import Json
from .side import CORE, Side, wait_until

ABSENT = "(absent)"


def prepare(directory: Path, address: str) -> None:
    directory.mkdir()
    certificate, key = directory / "backend.crt", directory / "backend.key"
    request = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=extension"
    openssl(*request.split(), "-addext", f"subjectAltName=IP:{address},DNS:*.default.svc", "-out", certificate, "-keyout", key)

    impersonation = {"as": "a", "as-uid": "1", "as-groups": ["b", "c"], "as-user-extra": {"d.e/f": ["g"]}}
    users = {
        "MutatingAdmissionWebhook": [
            {"name": "*.default.svc", "user": {"client-certificate": certificate.name, "client-key": key.name}},
            {"name": "*", "user": {"username": "a", "password": "b"}},
        ],
        "ValidatingAdmissionWebhook": [{"name": "validating.default.svc:443", "user": {"token": "a", **impersonation}}],
    }
    version = {"apiVersion": "apiserver.config.k8s.io/v1"}
    plugins = []
    for plugin, entries in users.items():
        (directory / plugin).write_text(json.dumps({"apiVersion": "v1", "kind": "Config", "users": entries}))
        configuration = {**version, "kind": "WebhookAdmissionConfiguration", "kubeConfigFile": str(directory / plugin)}
        plugins.append({"name": plugin, "configuration": configuration})
    (directory / "admission.json").write_text(json.dumps({**version, "kind": "AdmissionConfiguration", "plugins": plugins}))

    rule = {"level": "Request", "verbs": ["create"], "namespaces": ["default"], "omitStages": ["RequestReceived"]}
    (directory / "audit.json").write_text(json.dumps({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [rule]}))


def probe(name: str, options: argparse.Namespace) -> dict[str, Json]:
    side = Side(name, getattr(options, name), options.directory, options.address)
    wait_until("the default namespace exists", lambda: side.send("GET", CORE)["code"] == 200)

    # Early, because the stock server delays each create in the first five seconds of a CRD.
    converter = conversion.create_crds(side)
    responses.run_single(side, "mutating")
    responses.run_single(side, "validating")
    responses.run_slow(side)
    responses.run_chains(side, range(options.seed, options.seed + options.scenarios))
    reviews.run(side)
    conversion.run(side, converter)
    aggregation.run(side)
    if options.documents:
        aggregation.run_documents(side)
    return side.observed


def differences(path: str, ours: Json, stock: Json) -> Iterator[tuple[str, Json, Json]]:
    if isinstance(ours, dict) and isinstance(stock, dict):
        for key in sorted(ours | stock):
            yield from differences(f"{path}/{key}", ours.get(key, ABSENT), stock.get(key, ABSENT))
    elif isinstance(ours, list) and isinstance(stock, list) and len(ours) == len(stock):
        for index, item in enumerate(ours):
            yield from differences(f"{path}/{index}", item, stock[index])
    elif ours != stock:
        yield path, ours, stock


def compare(options: argparse.Namespace) -> bool:
    with ThreadPoolExecutor() as pool:
        ours, stock = pool.map(lambda name: probe(name, options), ["skiff", "stock"])

    report = Report(Path(__file__).with_name("known.txt"))
    for name, expected in stock.items():
        report.count(name.split()[0])
        for path, our_part, stock_part in differences("", ours[name], expected):
            report.add_difference(f"{name}: {path}", name, our_part, stock_part)
    return report.print_summary(options.scenarios)


def main() -> None:
    parser = argparse.ArgumentParser(prog="extensions", description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("address", help="of this machine, for the scripted servers; an endpoint cannot be on loopback")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("prepare")
    comparing = commands.add_parser("compare")
    comparing.add_argument("--skiff", type=Path, required=True, help="kubeconfig")
    comparing.add_argument("--stock", type=Path, required=True, help="kubeconfig")
    comparing.add_argument("--seed", type=int, default=0)
    comparing.add_argument("--scenarios", type=int, default=40, help="generated chains of webhooks")
    comparing.add_argument("--documents", action="store_true", help="also compare discovery and OpenAPI")
    options = parser.parse_args()

    if options.command == "prepare":
        prepare(options.directory, options.address)
    else:
        exit_now(compare(options))


if __name__ == "__main__":
    main()
