"""Runs both DNS servers on one API server, and compares their responses."""

import json
from collections.abc import Iterator
from dataclasses import replace
from random import Random

import yaml
from control_loops.api import Api, wait_until

from ..shared import (
    Programs,
    Report,
    create_namespace,
    create_node,
    delete_services_and_slices,
    endpoint_slice,
    services_path,
    slices_path,
)
from .generator import DOMAIN, EMPTY_NAMESPACE, NAMESPACES, NODES, generate_query, generate_services, names_of
from .messages import Query, Record, Response, exchange, start_upstream

SKIFF = ("10.43.0.10", 53)
COREDNS = ("127.0.0.1", 1053)
UPSTREAM = "127.0.0.2"
QUERIES_PER_SCENARIO = 400
#: All header flags but RA, which only Skiff sets for the cluster's names, TC and the response code.
COMPARED_FLAGS = 0xFD70

#: The Corefile of k3s without its cache.
COREFILE = """.:{port} {{
    kubernetes {domain} in-addr.arpa ip6.arpa {{
        kubeconfig {kubeconfig} {context}
        pods insecure
        fallthrough in-addr.arpa ip6.arpa
    }}
    hosts {hosts} {{
        ttl 60
        fallthrough
    }}
    forward . {upstream}
    loadbalance
}}
"""


def comparable(records: list[Record]) -> list[Record]:
    """CoreDNS names itself after the Service that has this machine as an endpoint, which is `kubernetes` here."""
    own = {f"kubernetes.default.svc.{DOMAIN}.": f"ns.dns.{DOMAIN}.", "10.43.0.1": SKIFF[0]}
    return sorted(
        replace(record, owner=own.get(record.owner.lower(), record.owner.lower()), data=own.get(record.data, record.data))
        for record in records
    )


def differing_aspects(query: Query, skiff: Response, stock: Response) -> Iterator[str]:
    """Each aspect names Skiff's side first."""
    if not query.over_tcp and skiff.size > max(query.udp_payload, 512):
        yield "too large"
    # Some resolvers check that an answer has the case of their question.
    if skiff.answers and skiff.answers[0].owner != skiff.question:
        yield "owner"
    if skiff.code != stock.code:
        yield f"code {skiff.code}/{stock.code}"
    elif skiff.is_truncated or stock.is_truncated:
        # Which records fit depends on their order and compression. The caller compares all of them over TCP.
        if not stock.is_truncated or (stock.answers and not skiff.answers):
            yield "truncated"
    elif skiff.code in ("NOERROR", "NXDOMAIN"):
        if any("--." in record.data + record.owner for record in stock.answers + stock.additional):
            yield "hostname with a final dash"
            return
        if skiff.flags & COMPARED_FLAGS != stock.flags & COMPARED_FLAGS or skiff.question != stock.question:
            yield "header"
        if skiff.dnssec_ok != stock.dnssec_ok:
            yield f"EDNS {skiff.dnssec_ok}/{stock.dnssec_ok}"
        for section in ["answers", "authority", "additional"]:
            ours, theirs = comparable(getattr(skiff, section)), comparable(getattr(stock, section))
            if ours != theirs:
                yield f"{section} {'some' if ours else 'none'}/{'some' if theirs else 'none'}"
                break


class DnsComparison:
    def __init__(self, api: Api, programs: Programs, report: Report) -> None:
        self._api = api
        self._report = report
        for namespace in [*NAMESPACES, EMPTY_NAMESPACE]:
            create_namespace(api, namespace)
        for name, addresses in NODES.items():
            create_node(api, name, addresses, {})
        start_upstream(UPSTREAM)
        hosts = "".join(f"{address} {name}\n" for name, addresses in NODES.items() for address in addresses)
        flags = f"--cluster-cidr 10.42.0.0/16 --service-cluster-ip-range 10.43.0.0/16 --cluster-dns {SKIFF[0]}".split()
        flags += ["--resolv-conf", programs.write("resolv.conf", f"nameserver {UPSTREAM}\n")]
        programs.start("dns.log", [programs.skiff, "dns", "--kubeconfig", str(programs.kubeconfig), *flags])
        wait_until("Skiff's DNS server has its address", lambda: "cluster DNS" in (programs.directory / "dns.log").read_text())
        corefile = COREFILE.format(
            port=COREDNS[1],
            domain=DOMAIN,
            kubeconfig=programs.kubeconfig,
            context=yaml.safe_load(programs.kubeconfig.read_text())["current-context"],
            hosts=programs.write("hosts", hosts),
            upstream=UPSTREAM,
        )
        programs.start("coredns.log", [programs.stock, "-conf", programs.write("Corefile", corefile)])
        self._wait_for_names(["box", f"{EMPTY_NAMESPACE}.svc.{DOMAIN}"])

    def _wait_for_names(self, names: list[str]) -> None:
        def exist_in_both() -> bool:
            try:
                return all(exchange(server, Query(name, "A")).code == "NOERROR" for server in (SKIFF, COREDNS) for name in names)
            except ConnectionRefusedError:
                return False

        wait_until(f"both servers know {names}", exist_in_both)

    def _wait_for_earlier_writes(self, seed: int) -> None:
        """Watches are ordered, so a name that needs a new Service and a new slice proves that all earlier ones were seen."""
        name, namespace = f"barrier-{seed}", NAMESPACES[0]
        self._api.require("POST", services_path(namespace), {"metadata": {"name": name}, "spec": {"clusterIP": "None"}})
        self._api.require("POST", slices_path(namespace), endpoint_slice(name, name, "IPv4", [], [{"addresses": ["10.42.9.9"]}]))
        self._wait_for_names([f"{name}.{namespace}.svc.{DOMAIN}"])

    def run_scenario(self, seed: int) -> None:
        random = Random(seed)
        services = generate_services(random)
        for service in services:
            service.manifest = self._api.require("POST", services_path(service.namespace), service.manifest)
            for one_slice in service.slices:
                self._api.require("POST", slices_path(service.namespace), one_slice)
        self._wait_for_earlier_writes(seed)
        names = names_of(services)
        for _ in range(QUERIES_PER_SCENARIO):
            kind, query = generate_query(random, names)
            owners = [service.manifest["spec"] for service in services if query.name.lower().endswith(service.host)]
            case = f"seed {seed}: {query} {json.dumps(owners)}"
            if self._compare(kind, query, case):
                self._compare(kind, replace(query, over_tcp=True), case)
        for namespace in NAMESPACES:
            delete_services_and_slices(self._api, namespace)

    def _compare(self, kind: str, query: Query, case: str) -> bool:
        """Returns whether a response was truncated."""
        skiff, stock = exchange(SKIFF, query), exchange(COREDNS, query)
        self._report.count("truncated" if stock.is_truncated else "records" if stock.answers else stock.code)
        for aspect in differing_aspects(query, skiff, stock):
            self._report.add_difference(f"dns {kind} {query.type} {aspect}", case, str(skiff)[:1500], str(stock)[:1500])
        return skiff.is_truncated or stock.is_truncated
