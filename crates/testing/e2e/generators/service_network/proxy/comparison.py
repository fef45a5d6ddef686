"""Runs both proxies on one API server, each on a site of its own, and compares what happens to the same packets."""

import itertools
import json
from random import Random

from control_loops.api import MERGE_PATCH, Api, wait_until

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
from .generator import (
    ADDED_SERVICE_CIDRS,
    CLUSTER_IP_PREFIXES,
    SERVICES_PER_SCENARIO,
    GeneratedService,
    change_one_slice,
    change_spec,
    generate_service,
    probes_of,
)
from .site import CLIENT_POD, NODE, NODE_NAME, NODE_ZONE, POD_2, POD_CIDRS, Site, family_of
from .traffic import TARGET_PORTS, Connection, Outcome, Probe, Traffic

NAMESPACE = "shop"
JSON_PATCH = "application/json-patch+json"
CHANGES_PER_SCENARIO = 3
#: Connections for each probe, and seconds of silence that count as a drop. A probe that differs goes to the next round,
#: since few connections can miss a backend, and a busy machine can delay a packet.
ROUNDS = [(4, 0.02), (10, 0.02), (30, 0.1), (200, 1.5)]
FLOWS_PER_PORT = 8

#: Skiff's kube-proxy masquerades the egress of pods. On the stock site, this stands for the network plugin that would.
EGRESS_RULES = """table inet egress {
    chain out {
        type nat hook postrouting priority 110
        ip saddr 10.42.0.0/16 ip daddr != 10.42.0.0/16 fib daddr type unicast masquerade fully-random
        ip6 saddr fd42::/56 ip6 daddr != { fd42::/56, fe80::/10 } fib daddr type unicast masquerade fully-random
    }
}
"""
#: Skiff's defaults, and no changes to the kernel's limits.
STOCK_FLAGS = ["--iptables-min-sync-period=1ms", "--iptables-localhost-nodeports=false", "--conntrack-max-per-core=0"]
STOCK_FLAGS += ["--conntrack-tcp-timeout-established=0", "--conntrack-tcp-timeout-close-wait=0"]


def summarize(outcomes: set[Outcome]) -> str:
    return "+".join(sorted({"served" if outcome.source else outcome.result for outcome in outcomes}))


def comparable(outcomes: set[Outcome], has_affinity: bool) -> list[Outcome]:
    """With affinity, each site keeps a client at one backend of its own choice."""
    # A random port is the client's own once in a while.
    outcomes = {one for one in outcomes if Outcome(one.result, one.source.replace("same", "other")) not in outcomes - {one}}
    if has_affinity and len(outcomes) == 1:
        (only,) = outcomes
        if only.result.startswith(("pod", "remote")):
            return [Outcome("one backend", "client" if only.source == "client" else "masqueraded")]
    return sorted(outcomes)


class ProxyComparison:
    def __init__(self, api: Api, programs: Programs, report: Report, mode: str, extra_flags: list[str]) -> None:
        self._api = api
        self._report = report
        self._mode = mode
        # Skiff's iptables mode has no IPv6.
        self._families = ["IPv4", "IPv6"] if mode == "nftables" else ["IPv4"]
        self._barrier_ports = itertools.cycle(range(1000, 9000))
        create_namespace(api, NAMESPACE)
        addresses = [NODE.address(family) for family in self._families]
        create_node(api, NODE_NAME, addresses, {"topology.kubernetes.io/zone": NODE_ZONE})
        self._sites = [Site("skiff", 1), Site("stock", 2)]
        self._traffic = [Traffic(site) for site in self._sites]
        self._sites[1].run("node", "nft -f -", EGRESS_RULES)
        flags = [f"--kubeconfig={programs.kubeconfig}", f"--hostname-override={NODE_NAME}", f"--proxy-mode={mode}"]
        flags += [f"--cluster-cidr={','.join(POD_CIDRS[family] for family in self._families)}"]
        flags += [f"--{flag}" for flag in extra_flags]
        if not any(flag.startswith("nodeport-addresses") for flag in extra_flags):
            flags.append("--nodeport-addresses=0.0.0.0/0,::/0")
        programs.start("skiff-proxy.log", [*self._sites[0].command("node"), programs.skiff, "kube-proxy", *flags])
        programs.start("stock-proxy.log", [*self._sites[1].command("node"), programs.stock, *flags, *STOCK_FLAGS])
        self._wait_for_sync()
        self._add_service_cidr()

    def _add_service_cidr(self) -> None:
        path = "/apis/networking.k8s.io/v1/servicecidrs"
        self._api.require("POST", path, {"metadata": {"name": "added"}, "spec": {"cidrs": ADDED_SERVICE_CIDRS}})
        ready = {"type": "Ready", "status": "True", "reason": "Ready", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"}
        self._api.require("PATCH", f"{path}/added/status", {"status": {"conditions": [ready]}}, MERGE_PATCH)
        address = f"{CLUSTER_IP_PREFIXES[1]['IPv4']}200"
        service = {"metadata": {"name": "first"}, "spec": {"clusterIP": address, "ports": [{"port": 80}]}}
        wait_until("the added ServiceCIDR is usable", lambda: self._api.send("POST", services_path(NAMESPACE), service).ok)
        self._wait_for_sync()

    def _wait_for_sync(self) -> None:
        """Watches are ordered, so a new Service that works proves that all earlier changes were applied."""
        port = next(self._barrier_ports)
        name = f"barrier-{port}"
        spec = {"ports": [{"port": port}], "ipFamilyPolicy": "RequireDualStack"}
        created = self._api.require("POST", services_path("default"), {"metadata": {"name": name}, "spec": spec})
        for family in self._families:
            endpoints = [{"addresses": [POD_2.address(family)]}]
            one_slice = endpoint_slice(f"{name}-{family.lower()}", name, family, [{"port": TARGET_PORTS[0]}], endpoints)
            self._api.require("POST", slices_path("default"), one_slice)
        addresses = created["spec"]["clusterIPs"][: len(self._families)]
        probes = [Probe(CLIENT_POD, address, "TCP", port, "barrier") for address in addresses]

        def is_served() -> bool:
            results = (traffic.send(probes, 1, 0.02).values() for traffic in self._traffic)
            return all(summarize(outcomes) == "served" for result in results for outcomes in result)

        wait_until("both proxies have synced", is_served)
        self._api.require("DELETE", f"{services_path('default')}/{name}")
        self._api.require("DELETE", f"{slices_path('default')}?labelSelector=kubernetes.io/service-name={name}")

    def _write_service(self, service: GeneratedService, is_new: bool) -> None:
        manifest = {"metadata": {"name": service.name}, "spec": service.spec}
        path = f"{services_path(NAMESPACE)}/{service.name}"
        if is_new:
            self._api.require("POST", services_path(NAMESPACE), manifest)
        else:
            self._api.require("PATCH", path, [{"op": "replace", "path": "/spec", "value": service.spec}], JSON_PATCH)
        if service.spec["type"] == "LoadBalancer":
            status = {"status": {"loadBalancer": {"ingress": service.ingress}}}
            self._api.require("PATCH", f"{path}/status", status, MERGE_PATCH)

    def _create_slices(self, service: GeneratedService) -> None:
        for one_slice in service.slices:
            self._api.require("POST", slices_path(NAMESPACE), one_slice)

    def run_scenario(self, seed: int) -> None:
        random = Random(seed)
        services = [generate_service(random, number, self._families) for number in range(SERVICES_PER_SCENARIO)]
        for service in services:
            self._write_service(service, is_new=True)
            self._create_slices(service)
        self._wait_for_sync()
        self._compare_new_connections(services, f"seed {seed}")
        for step in range(1, CHANGES_PER_SCENARIO + 1):
            service = random.choice(services)
            case = f"seed {seed}, change {step}"
            if random.random() < 0.33:
                change_spec(random, service)
                self._write_service(service, is_new=False)
                self._wait_for_sync()
            else:
                self._change_endpoints_under_flows(random, service, case)
            self._compare_new_connections([service], case)
        delete_services_and_slices(self._api, NAMESPACE)
        for site in self._sites:
            site.run("node", "conntrack -F")

    def _compare_new_connections(self, services: list[GeneratedService], case: str) -> None:
        owners = {probe: service for service in services for probe in probes_of(service)}
        probes = list(owners)
        skiff: dict[Probe, set[Outcome]] = {}
        stock: dict[Probe, set[Outcome]] = {}
        for round_number, (attempts, silence_seconds) in enumerate(ROUNDS, start=1):
            for side, traffic in zip((skiff, stock), self._traffic, strict=True):
                for probe, outcomes in traffic.send(probes, attempts, silence_seconds).items():
                    # Backends add up over the rounds, but the last one stands alone.
                    earlier = side.get(probe, set()) if round_number < len(ROUNDS) else set()
                    side[probe] = outcomes | {outcome for outcome in earlier if outcome.source}
            differing = []
            for probe in probes:
                service = owners[probe]
                ours, theirs = (comparable(side[probe], service.has_affinity) for side in (skiff, stock))
                if ours == theirs:
                    self._report.count(summarize(stock[probe]))
                    continue
                signature = f"{self._mode} {probe.frontend} from {probe.client.name}: "
                signature += f"{summarize(skiff[probe])}/{summarize(stock[probe])}"
                if round_number == len(ROUNDS) or self._report.known_pattern(signature):
                    self._report.add_difference(signature, f"{case}: {probe} {describe(service)}", ours, theirs)
                else:
                    differing.append(probe)
            probes = differing
        for service in services:
            self._compare_health_checks(service, case)

    def _compare_health_checks(self, service: GeneratedService, case: str) -> None:
        port = 31000 + service.ports[0]["port"]
        # The stock proxy opens the port after it has written the rules.
        for _ in range(3):
            skiff, stock = (traffic.check_health(port) for traffic in self._traffic)
            if len(service.cluster_ips) > 1:
                # The stock proxy reports on whichever family opened the port first.
                skiff, stock = ("refused" if status == "refused" else "open" for status in (skiff, stock))
            if skiff == stock:
                self._report.count(f"health check {stock.split()[0]}")
                return
            self._wait_for_sync()
        signature = f"{self._mode} health check"
        self._report.add_difference(signature, f"{case}: {describe(service)}", skiff, stock)

    def _change_endpoints_under_flows(self, random: Random, service: GeneratedService, case: str) -> None:
        """Compares, for each backend, whether the UDP flows that it has stay with it."""
        ports = [port["port"] for port in service.ports if port["protocol"] == "UDP"]
        probes = [Probe(CLIENT_POD, address, "UDP", port, "flow") for address in service.cluster_ips.values() for port in ports]
        flows = [[traffic.connect(probe) for probe in probes * FLOWS_PER_PORT] for traffic in self._traffic]
        before = [self._backends_of(traffic, own) for traffic, own in zip(self._traffic, flows, strict=True)]
        # In one write, since a proxy that happens to see the state between two may rightly end a flow.
        changed = change_one_slice(random, service)
        self._api.require("PUT", f"{slices_path(NAMESPACE)}/{changed['metadata']['name']}", changed)
        # Conntrack entries are deleted after the rules are written, so only a second sync proves that they are.
        for _ in range(2 if probes else 1):
            self._wait_for_sync()
        kept: list[dict[tuple[Probe, str], set[bool]]] = [{}, {}]
        for traffic, own, old_backends, own_kept in zip(self._traffic, flows, before, kept, strict=True):
            for flow in own:
                flow.outcome = None
                traffic.request(flow)
            for flow, old, new in zip(own, old_backends, self._backends_of(traffic, own), strict=True):
                flow.socket.close()
                if ":" in old:
                    own_kept.setdefault((flow.probe, old), set()).add(old == new)
        for key in kept[0].keys() & kept[1].keys():
            skiff, stock = ("kept" if all(side[key]) else "moved" for side in kept)
            self._report.count(f"flows {stock}")
            if skiff != stock:
                remaining = "with" if has_serving_endpoint(service, key[0]) else "without"
                signature = f"{self._mode} flows {remaining} serving endpoints: {skiff}/{stock}"
                self._report.add_difference(signature, f"{case}: {key} {describe(service)}", skiff, stock)

    def _backends_of(self, traffic: Traffic, flows: list[Connection]) -> list[str]:
        traffic.wait(flows, 0.5)
        return [flow.outcome.result if flow.outcome else "" for flow in flows]


def has_serving_endpoint(service: GeneratedService, probe: Probe) -> bool:
    return any(
        endpoint["conditions"].get("serving", True)
        for one_slice in service.slices
        if one_slice["addressType"] == family_of(probe.address) and any(port["protocol"] == "UDP" for port in one_slice["ports"])
        for endpoint in one_slice["endpoints"]
    )


def describe(service: GeneratedService) -> str:
    return json.dumps([service.spec, service.ingress, [(one["ports"], one["endpoints"]) for one in service.slices]])
