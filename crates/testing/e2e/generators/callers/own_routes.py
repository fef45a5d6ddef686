"""Checks the responses of `skiff server` against the model alone, which covers the routes that the stock server lacks."""

from random import Random

from control_loops.api import wait_until
from service_network.shared import Report

from . import kinds
from .coverage import Coverage
from .generator import Generator
from .kinds import Key
from .manifests import NAMES
from .model import Model
from .server import Server, send_reads
from .world import NAMESPACES, World, new_mark

MEASURED_NAMESPACES = ["measured", "measured-2"]


class OwnRoutes:
    def __init__(self, server: Server, report: Report, coverage: Coverage) -> None:
        self._server = server
        self._report = report
        self._coverage = coverage
        self._refused_characters = server.find_refused_characters()
        self._measured: list[Key] = []
        self._marks: dict[str, Key] = {}
        self._earlier_marks: set[str] = set()

    def prepare(self, node: str, image: str) -> None:
        """Starts pods for the metrics API, and gives the namespaces an earlier life for the history."""
        container = {"name": "app", "image": image, "command": ["sleep", "86400"]}
        for namespace in MEASURED_NAMESPACES:
            self._server.ensure(Key(kinds.NAMESPACE, "", namespace))
            self._server.ensure(Key(kinds.ACCOUNT, namespace, "default"))
            for name in NAMES:
                pod = Key(kinds.POD, namespace, name)
                self._server.ensure(pod, {"spec": {"nodeName": node, "containers": [container]}})
                self._measured.append(pod)
        self._measured.append(Key(kinds.NODE, "", node))

        for key in self._measured:
            mark = new_mark(Random(key.path))
            self._marks[mark] = key
            self._server.require("PATCH", key.path, {"metadata": {"labels": {"mark": mark}}})

        world = self._create_world(-1)
        self._delete_world(world)
        metrics = world.keys_of(kinds.POD_METRICS) + world.keys_of(kinds.NODE_METRICS)
        wait_until("the pods and the node have metrics", lambda: all(map(self._server.exists, metrics)))

    def run(self, seed: int, count: int) -> None:
        world = self._create_world(seed)
        model = Model(self._server, world, self._marks, self._earlier_marks)
        generator = Generator(world)

        for request, [response] in send_reads([self._server], [generator.request() for _ in range(count)]):
            self._report.count(str(response.code))
            self._coverage.add(request, response, set())

            if leaks := model.leaks(request, response):
                case = f"seed {seed}: {self._server.describe(request)}"
                self._report.add_difference(f"leaked {request.shape}", case, leaks[:8], "not asked")
        self._delete_world(world)

    def _create_world(self, seed: int) -> World:
        world = World(seed, self._measured, self._refused_characters)
        namespaces = world.keys_of(kinds.NAMESPACE)
        wait_until("the last world's namespaces are gone", lambda: not any(map(self._server.exists, namespaces)))
        self._server.populate(world)
        self._marks |= world.marks

        # The history of a collection consists of deleted objects.
        for kind in (kinds.SECRET, kinds.CONFIG_MAP, kinds.CUSTOM_SECRET):
            for key in world.keys_of(kind):
                self._server.require("DELETE", key.path)
                self._server.ensure(key, world.objects[key])
        return world

    def _delete_world(self, world: World) -> None:
        self._server.clear(world)
        for key in world.keys_of(kinds.NAMESPACE):
            self._server.require("DELETE", key.path)

        for mark, key in world.marks.items():
            if key.kind is kinds.NAMESPACE or key.namespace in NAMESPACES:
                self._earlier_marks.add(mark)
