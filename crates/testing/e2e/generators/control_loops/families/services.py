"""The Endpoints and EndpointSlices of a Service, while its pods and its spec change."""

from collections.abc import Iterator
from random import Random

from .. import manifests, steps
from ..kinds import ENDPOINTS, POD, SERVICE, Json
from ..scenario import RESTART, Step
from ..steps import choose, some_of

APP = "app"
NODES = 2


def _ports(random: Random) -> list[Json]:
    ports = [
        {"name": "number", "port": 80, "targetPort": 8080},
        {"name": "named", "port": 81, "targetPort": "http"},
        {"name": "udp", "port": 53, "targetPort": "http", "protocol": "UDP", "appProtocol": "dns"},
    ]
    return random.sample(ports, random.randint(1, 2))


def _create_pod(random: Random, scenario: str, number: int) -> Step:
    image = random.choice(["ready:1", "ready:1", "ready:1", "unready:1", "hanging:1"])
    spec = some_of(random, 0.5, hostname=f"host{number}", subdomain=random.choice([APP, APP, "other"]))
    template = manifests.pod_template(scenario, APP, image, nodeName=steps.node_name(scenario, random.randrange(NODES)), **spec)
    port = {"name": "http", "containerPort": random.choice([8080, 9090]), "protocol": random.choice(["TCP", "TCP", "UDP"])}
    template["spec"]["containers"][0] |= some_of(random, 0.8, ports=[port])
    return steps.create(POD, manifests.pod(f"pod{number}", template))


def service(random: Random, scenario: str) -> Iterator[Step]:
    zones = [some_of(random, 0.8, **{"topology.kubernetes.io/zone": random.choice("ab")}) for _ in range(NODES)]
    yield steps.together(*(steps.add_node(scenario, number, labels) for number, labels in enumerate(zones)))
    yield steps.together(*(_create_pod(random, scenario, number) for number in range(random.randint(1, 4))))
    metadata = {"name": APP} | some_of(random, 0.4, labels={"tier": "web"}, finalizers=[manifests.HOLD_FINALIZER])
    spec = {"selector": {"app": APP}, "ports": _ports(random)}
    spec |= some_of(random, 0.3, clusterIP="None", publishNotReadyAddresses=True, trafficDistribution="PreferClose")
    create = steps.create(SERVICE, {"metadata": metadata, "spec": spec})
    yield create
    for number in range(4, 4 + random.randint(3, 7)):
        edits: list[Json] = [
            {"spec": {"ports": _ports(random)}},
            {"spec": {"selector": random.choice([None, {"app": APP}, {"app": "released"}])}},
            {"spec": {"publishNotReadyAddresses": random.random() < 0.5}},
            {"spec": {"trafficDistribution": random.choice([None, "PreferSameZone", "PreferSameNode"])}},
            {"metadata": {"labels": {"tier": random.choice([None, "api"])}}},
        ]
        choices = [
            (5, steps.pod_mishap(random)),
            (2, _create_pod(random, scenario, number)),
            (4, steps.patch(SERVICE, APP, random.choice(edits))),
            # Not Orphan: the stock controller deletes orphaned slices if it looks before the Service is gone.
            (1, steps.delete(SERVICE, APP, random.choice(["Background", "Foreground"]))),
            (0.5, steps.delete(ENDPOINTS, APP)),
            (0.5, create),
            (0.1, RESTART),
        ]
        yield choose(random, choices)
    yield steps.remove_hold(SERVICE, APP)
