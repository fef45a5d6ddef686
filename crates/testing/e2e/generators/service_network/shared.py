"""What both comparisons use: the programs under test, API objects and the report."""

import subprocess
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from control_loops.api import Api
from control_loops.kinds import Json

MAX_EXAMPLES = 3


@dataclass(frozen=True)
class Programs:
    skiff: str
    stock: str
    kubeconfig: Path
    directory: Path
    cleanup: ExitStack

    def start(self, log_name: str, command: list[str]) -> None:
        """Runs a program until the comparison ends."""
        with (self.directory / log_name).open("w") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)

    def write(self, name: str, text: str) -> str:
        path = self.directory / name
        path.write_text(text)
        return str(path)


def services_path(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/services"


def slices_path(namespace: str) -> str:
    return f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"


def create_namespace(api: Api, name: str) -> None:
    api.require("POST", "/api/v1/namespaces", {"metadata": {"name": name}})


def create_node(api: Api, name: str, addresses: list[str], labels: dict[str, str]) -> None:
    status = {"addresses": [{"type": "InternalIP", "address": address} for address in addresses]}
    # Outside a cloud, Skiff applies source ranges to node ports too.
    spec = {"providerID": f"test://{name}"}
    api.require("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "spec": spec, "status": status})


def delete_services_and_slices(api: Api, namespace: str) -> None:
    api.require("DELETE", services_path(namespace))
    api.require("DELETE", slices_path(namespace))


def endpoint_slice(name: str, service: str, address_type: str, ports: list[Json], endpoints: list[Json]) -> Json:
    metadata = {"name": name, "labels": {"kubernetes.io/service-name": service}}
    return {"metadata": metadata, "addressType": address_type, "ports": ports, "endpoints": endpoints}


class Report:
    """Counts comparisons by outcome and differences by signature, and prints examples of unknown ones."""

    def __init__(self, known: Path) -> None:
        lines = known.read_text().splitlines()
        self._known_patterns = [line.strip() for line in lines if line.startswith("  ")]
        self._outcomes: Counter[str] = Counter()
        self._known: Counter[str] = Counter()
        self._unknown: Counter[str] = Counter()

    def count(self, stock_outcome: str) -> None:
        self._outcomes[stock_outcome] += 1

    def known_pattern(self, signature: str) -> str | None:
        return next((pattern for pattern in self._known_patterns if fnmatchcase(signature, pattern)), None)

    def add_difference(self, signature: str, case: str, skiff: object, stock: object) -> None:
        if pattern := self.known_pattern(signature):
            self._known[pattern] += 1
            return
        self._unknown[signature] += 1
        if self._unknown[signature] <= MAX_EXAMPLES:
            print(f"{signature}\n    {case}\n    Skiff: {skiff}\n    stock: {stock}", flush=True)

    def print_summary(self, scenarios: int) -> bool:
        """Returns whether something was compared and every difference is known."""
        print(f"{scenarios} scenarios with {self._outcomes.total()} comparisons: {dict(self._outcomes.most_common())}")
        for label, counts in [("known", self._known), ("NEW", self._unknown)]:
            for signature, count in sorted(counts.items()):
                print(f"{label}, {count} times: {signature}")
        return bool(self._outcomes) and not self._unknown
