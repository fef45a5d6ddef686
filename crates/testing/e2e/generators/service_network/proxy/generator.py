"""Generates Services with their EndpointSlices, changes to them, and the probes for their addresses."""

from dataclasses import dataclass, field
from random import Random

from control_loops.kinds import Json

from ..shared import endpoint_slice
from .site import (
    ASSIGNED,
    CLIENT_POD,
    GATEWAY,
    NODE,
    NODE_NAME,
    NODE_ZONE,
    OUTSIDE,
    POD_1,
    POD_2,
    REMOTE_1,
    REMOTE_2,
    REMOTE_CLIENT,
    VIRTUAL,
    Host,
)
from .traffic import SERVICE_PORTS, TARGET_PORTS, Probe

#: The starts of cluster IPs in the first ServiceCIDR and in an added one.
CLUSTER_IP_PREFIXES = [{"IPv4": "10.43.1.", "IPv6": "fd43::1:"}, {"IPv4": "10.44.0.", "IPv6": "fd44::"}]
ADDED_SERVICE_CIDRS = ["10.44.0.0/24", "fd44::/112"]
SERVICES_PER_SCENARIO = len(SERVICE_PORTS) // 2
SOURCE_RANGES = ["192.0.2.0/24", "192.0.2.8/29", " 192.0.2.1/32 ", "10.42.0.0/24", "10.42.0.0/16", "0.0.0.0/0"]
SOURCE_RANGES += ["2001:db8:a::/64", "2001:db8:a::9/128", "fd42::/64"]
CONDITIONS: list[Json] = [
    *[{"ready": True, "serving": True, "terminating": False}] * 4,
    {},
    {"ready": False, "serving": False, "terminating": False},
    *[{"ready": False, "serving": True, "terminating": True}] * 2,
    {"ready": False, "serving": False, "terminating": True},
    {"ready": False, "terminating": True},
    {"ready": False},
]


@dataclass
class GeneratedService:
    name: str
    #: These stay through all changes. Each Service has port numbers of its own.
    cluster_ips: dict[str, str]
    ports: list[Json]
    has_affinity: bool
    hint_levels: list[str]
    spec: Json = field(default_factory=dict)
    ingress: list[Json] = field(default_factory=list)
    slices: list[Json] = field(default_factory=list)


def generate_service(random: Random, number: int, families: list[str]) -> GeneratedService:
    prefixes = random.choices(CLUSTER_IP_PREFIXES, [3, 1])[0]
    own_families = random.sample(families, random.choices([1, len(families)], [3, 1])[0])
    first, second = SERVICE_PORTS[2 * number : 2 * number + 2]
    layouts = [[("TCP", first)], [("UDP", first)], [("TCP", first), ("UDP", first)], [("TCP", first), ("TCP", second)]]
    layout = random.choices(layouts, [3, 3, 1, 1])[0]
    ports = [{"name": f"{protocol.lower()}-{port}", "protocol": protocol, "port": port} for protocol, port in layout]
    if len(ports) == 1 and random.random() < 0.5:
        ports[0]["name"] = ""
    cluster_ips = {family: f"{prefixes[family]}{number + 1}" for family in own_families}
    hint_levels = random.choice([[], [], ["forZones"], ["forZones", "forNodes"]])
    service = GeneratedService(f"service-{number}", cluster_ips, ports, random.random() < 0.2, hint_levels)
    change_spec(random, service)
    service.slices = [generate_slice(random, service, family, index) for family in own_families for index in range(2)]
    return service


def pick_addresses(random: Random, hosts: list[Host], families: list[str]) -> list[str]:
    return [host.address(family) for host in random.sample(hosts, random.choice([1, 1, 2])) for family in families]


def change_spec(random: Random, service: GeneratedService) -> None:
    families = list(service.cluster_ips)
    service_type = random.choice(["ClusterIP", "NodePort", "LoadBalancer", "LoadBalancer"])
    has_node_ports = service_type == "NodePort" or (service_type == "LoadBalancer" and random.random() < 0.6)
    spec: Json = {
        "type": service_type,
        "clusterIP": service.cluster_ips[families[0]],
        "clusterIPs": list(service.cluster_ips.values()),
        "ipFamilies": families,
        "ipFamilyPolicy": "SingleStack" if len(families) == 1 else "RequireDualStack",
        "ports": [port | ({"nodePort": 30000 + port["port"]} if has_node_ports else {}) for port in service.ports],
        "internalTrafficPolicy": random.choice(["Cluster", "Cluster", "Local"]),
        "sessionAffinity": "ClientIP" if service.has_affinity else "None",
    }
    if random.random() < 0.35:
        spec["externalIPs"] = pick_addresses(random, [*VIRTUAL, NODE], families)
    if service_type != "ClusterIP" or "externalIPs" in spec:
        spec["externalTrafficPolicy"] = random.choice(["Cluster", "Local"])
    service.ingress = []
    if service_type == "LoadBalancer":
        spec["allocateLoadBalancerNodePorts"] = False
        if spec["externalTrafficPolicy"] == "Local":
            spec["healthCheckNodePort"] = 31000 + service.ports[0]["port"]
        if random.random() < 0.5:
            spec["loadBalancerSourceRanges"] = random.sample(SOURCE_RANGES, random.randint(1, 3))
        for address in pick_addresses(random, [*VIRTUAL, ASSIGNED], families):
            service.ingress.append({"ip": address, "ipMode": random.choice(["VIP", "VIP", "VIP", "Proxy"])})
    service.spec = spec


def generate_hints(random: Random, levels: list[str]) -> Json:
    choices = {"forZones": [NODE_ZONE, "west"], "forNodes": [NODE_NAME, "there"]}
    return {level: [{"name": random.choice(choices[level])}] for level in levels if random.random() < 0.9}


def generate_slice(random: Random, service: GeneratedService, family: str, number: int) -> Json:
    """A Service has two slices for each family. They have no host in common: stock picks at random among duplicates."""
    hosts = [[POD_1, REMOTE_1], [POD_2, REMOTE_2]][number]
    # With affinity, the backend is a matter of chance. So all must see the same source, which holds only for pods.
    if not service.has_affinity and random.random() < 0.3:
        hosts.append([NODE, GATEWAY][number])
    endpoints: list[Json] = [
        {
            "addresses": [host.address(family)],
            "nodeName": NODE_NAME if host in (POD_1, POD_2, NODE) else "there",
            "conditions": random.choice(CONDITIONS),
            "hints": generate_hints(random, service.hint_levels),
        }
        for host in random.sample(hosts, random.choice([0, 1, 1, 2]))
    ]
    ports = [port | {"port": random.choices(TARGET_PORTS, [5, 1])[0]} for port in service.ports if random.random() < 0.9]
    return endpoint_slice(f"{service.name}-{family.lower()}-{number}", service.name, family, ports, endpoints)


def change_one_slice(random: Random, service: GeneratedService) -> Json:
    """Changes the conditions of a slice's endpoints, or all of it, and returns the slice."""
    index = random.randrange(len(service.slices))
    if service.slices[index]["endpoints"] and random.random() < 0.6:
        for endpoint in service.slices[index]["endpoints"]:
            endpoint["conditions"] = random.choice(CONDITIONS)
    else:
        service.slices[index] = generate_slice(random, service, service.slices[index]["addressType"], index % 2)
    return service.slices[index]


def probes_of(service: GeneratedService) -> list[Probe]:
    """Every address that the Service has or may have had, from every kind of client."""
    # With affinity, only clients whose outcome does not depend on the backend. POD_1 is a backend itself, and the other
    # node's pods reply directly to REMOTE_CLIENT unless it is masqueraded.
    clients = [CLIENT_POD, NODE, OUTSIDE] if service.has_affinity else [POD_1, REMOTE_CLIENT, NODE, OUTSIDE]
    external_ips = service.spec.get("externalIPs", [])
    balancers = [entry["ip"] for entry in service.ingress]
    probes = []
    for family, cluster_ip in service.cluster_ips.items():
        for port in service.ports:
            number = port["port"]
            frontends = [("cluster-ip", cluster_ip, number), ("node-port", NODE.address(family), 30000 + number)]
            for address in (host.address(family) for host in [*VIRTUAL, NODE, ASSIGNED]):
                roles = ["external-ip"] * (address in external_ips) + ["load-balancer"] * (address in balancers)
                if roles or address == VIRTUAL[0].address(family):
                    frontends.append(("+".join(roles) or "unrelated", address, number))
            probes.append(Probe(clients[0], cluster_ip, port["protocol"], 99, "unused-port"))
            for frontend, address, number in frontends:
                probes += [Probe(client, address, port["protocol"], number, frontend) for client in clients]
    return probes
