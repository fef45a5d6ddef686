"""Generates Services with their EndpointSlices, and queries for names in and around them."""

from dataclasses import dataclass, field
from ipaddress import ip_address
from random import Random

from control_loops.kinds import Json

from ..shared import endpoint_slice
from .messages import DNSSEC_OK, TYPES, Query

DOMAIN = "cluster.local"
NAMESPACES = ["shop", "bank"]
EMPTY_NAMESPACE = "idle"
NODES = {"box": ["172.30.0.7", "fd30::7"], "worker.example.org": ["172.30.0.8"]}
SERVICE_NAMES = ["web", "db", "cache", "mail", "x-1"]
PORTS = [("http", "TCP", 80), ("dns", "UDP", 53), ("dns-tcp", "TCP", 53), ("signal", "SCTP", 9000)]
ADDRESSES = {
    "IPv4": [*(f"10.42.0.{last}" for last in range(1, 9)), "172.30.0.7"],
    "IPv6": ["fd42::1", "fd42::2", "fd42:0:1::a:b", "fd42:1:2:3:4:5:6:7", "fd42:7::"],
}
EXTERNAL_NAMES = [f"{label}.example.org" for label in ["www", "cdn", "gone", "broken"]]

#: Names by their kind, which is part of the signature of a difference.
Names = dict[str, list[str]]


@dataclass
class GeneratedService:
    namespace: str
    manifest: Json
    slices: list[Json] = field(default_factory=list)

    @property
    def host(self) -> str:
        return f"{self.manifest['metadata']['name']}.{self.namespace}.svc.{DOMAIN}"


def generate_ports(random: Random, at_least: int) -> list[Json]:
    chosen = random.sample(PORTS, random.randint(at_least, 3))
    is_unnamed = len(chosen) == 1 and random.random() < 0.5
    return [{"name": "" if is_unnamed else name, "protocol": protocol, "port": port} for name, protocol, port in chosen]


def generate_slice(random: Random, service: str, number: int) -> Json:
    address_type = random.choice(["IPv4", "IPv4", "IPv6"])
    pool = ADDRESSES[address_type]
    count = random.randint(0, 4)
    if address_type == "IPv4" and random.random() < 0.15:
        pool, count = [f"10.42.1.{last}" for last in range(1, 250)], random.choice([12, 30, 100])
    endpoints: list[Json] = []
    for address in random.sample(pool, count):
        endpoint: Json = {"addresses": [address], "conditions": {"ready": random.choice([True, True, True, None, False])}}
        if random.random() < 0.1:
            endpoint["addresses"] = sorted({address, random.choice(pool)})
        if random.random() < 0.5:
            endpoint["hostname"] = f"{service}-{random.randint(0, count)}"
        endpoints.append(endpoint)
    ports = generate_ports(random, at_least=0)
    for port in ports:
        # Never without a number, on which CoreDNS 1.8.4 crashes.
        port["port"] = random.choice([port["port"], port["port"], 8080])
    return endpoint_slice(f"{service}-{number}", service, address_type, ports, endpoints)


def generate_service(random: Random, namespace: str, name: str) -> GeneratedService:
    service = GeneratedService(namespace, {"metadata": {"name": name}})
    kind = random.choice(["ClusterIP", "ClusterIP", "headless", "headless", "ExternalName", "ExternalName", "FQDN"])
    if kind == "ExternalName":
        internal = [f"{other}.{random.choice(NAMESPACES)}.svc.{DOMAIN}" for other in SERVICE_NAMES]
        targets = [*EXTERNAL_NAMES, *internal, *internal, "www.example.org.", "192.0.2.1", "box", f"10-1-2-3.shop.pod.{DOMAIN}"]
        service.manifest["spec"] = {"type": kind, "externalName": random.choice(targets)}
    elif kind == "FQDN":
        service.manifest["spec"] = {"clusterIP": "None"}
        service.slices = [endpoint_slice(f"{name}-0", name, "FQDN", [], [{"addresses": ["www.example.org"]}])]
    else:
        spec: Json = {"ports": generate_ports(random, at_least=int(kind == "ClusterIP"))}
        spec["ipFamilies"] = random.choice([["IPv4"], ["IPv4"], ["IPv6"], ["IPv4", "IPv6"], ["IPv6", "IPv4"]])
        spec["ipFamilyPolicy"] = "SingleStack" if len(spec["ipFamilies"]) == 1 else "RequireDualStack"
        service.manifest["spec"] = spec | ({"clusterIP": "None"} if kind == "headless" else {})
        service.slices = [generate_slice(random, name, number) for number in range(random.randint(0, 3))]
    return service


def generate_services(random: Random) -> list[GeneratedService]:
    return [generate_service(random, namespace, name) for namespace in NAMESPACES for name in random.sample(SERVICE_NAMES, 4)]


def dashed(address: str) -> str:
    return address.replace(".", "-").replace(":", "-")


def fixed_names() -> Names:
    namespaces = [*NAMESPACES, EMPTY_NAMESPACE, "gone"]
    pods = ["10-1-2-3", "fd42--7", "--ffff-a01-203", "10-1-2", "10-1-2-300", "web", "x.10-1-2-3", "a.b.c.10-1-2-3"]
    odd = ["x", "dns", "x.ns.dns", "web\\shop.svc", "web.shop\\svc", "w\xe9b.shop.svc", "a b.shop.svc", "web.shop", "web.shop.x"]
    return {
        "apex": [DOMAIN],
        "parent": [f"svc.{DOMAIN}", f"pod.{DOMAIN}"],
        "namespace": [f"{namespace}.{kind}.{DOMAIN}" for namespace in namespaces for kind in ["svc", "pod"]],
        "pod": [f"{pod}.{namespace}.pod.{DOMAIN}" for pod in pods for namespace in namespaces],
        "version": [f"dns-version.{DOMAIN}"],
        "name-server": [f"ns.dns.{DOMAIN}"],
        "odd": [f"{name}.{DOMAIN}" for name in [*odd, f"{'a' * 63}.{'b' * 63}.{'c' * 63}.svc", f"web.shop.svc.{DOMAIN}"]],
        "external": [*EXTERNAL_NAMES, f"not{DOMAIN}", "local", ""],
        "oversized": ["many.example.org"],
        "node": list(NODES),
        "reverse": [ip_address(address).reverse_pointer for address in ["192.0.2.1", "172.30.0.8", "fd30::7"]],
        "partial-reverse": ["42.10.in-addr.arpa", "1.1.0.42.10.in-addr.arpa", "2.4.d.f.ip6.arpa"],
    }


def names_of(services: list[GeneratedService]) -> Names:
    """The Services must have been created, so that they have their cluster IPs."""
    names = fixed_names()
    prefixes = [f"_{name}._{protocol.lower()}" for name, protocol, _ in PORTS]
    prefixes += ["_http._udp", "http.tcp", "_tcp", "nobody", "_http._tcp.web-0"]
    for service in services:
        spec = service.manifest["spec"]
        names.setdefault("service", []).append(service.host)
        below = "below-external-name" if spec["type"] == "ExternalName" else "port"
        names.setdefault(below, []).extend(f"{prefix}.{service.host}" for prefix in prefixes)
        names["reverse"] += [ip_address(address).reverse_pointer for address in spec.get("clusterIPs", []) if address != "None"]
        for one_slice in service.slices:
            for endpoint in one_slice["endpoints"][:4] if one_slice["addressType"] != "FQDN" else []:
                address = endpoint["addresses"][-1]
                hosts = [endpoint.get("hostname", dashed(address)), dashed(address)]
                hosts += [f"{dashed(address)}0"] if address.endswith(":") else []
                kind = "endpoint-ending-in-colons" if address.endswith(":") else "endpoint"
                names.setdefault(kind, []).extend(f"{host}.{service.host}" for host in hosts)
                names["reverse"].append(ip_address(address).reverse_pointer)
    return names


def generate_query(random: Random, names: Names) -> tuple[str, Query]:
    """A query, and the kind of its name."""
    frequent = [kind for kind in ["service", "service", "port", "endpoint", "reverse"] if kind in names]
    kind = random.choice(frequent if random.random() < 0.7 else sorted(names))
    name = random.choice(names[kind])
    if random.random() < 0.15:
        kind += "/mixed-case"
        name = "".join(letter.upper() if letter.isascii() and random.random() < 0.5 else letter for letter in name)
    usual_types = ["PTR"] if "reverse" in kind else ["A", "A", "AAAA", "SRV", "SRV"]
    record_type = random.choice(usual_types if random.random() < 0.7 else sorted(TYPES.keys() - {"OPT"}))
    return kind, Query(
        name,
        record_type,
        over_tcp=random.random() < 0.25,
        udp_payload=random.choice([0, 0, 100, 1232, 8192]),
        edns_bits=random.choices([0, DNSSEC_OK, 1 << 16], [30, 5, 1])[0],
        flags=random.choices([0x0100, 0, 0x0110, 0x1000], [60, 5, 5, 1])[0],
        record_class=random.choices([1, 3, 255], [100, 1, 1])[0],
    )
