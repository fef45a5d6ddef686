"""Writes until the server refuses, in random ways, and then restarts it under the same memory limit."""

import base64
import random
from collections import Counter

from control_loops.api import Api

from .server import Host, new_server

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
PHASES = 4
MAX_WRITES_PER_PHASE = 2000
MAX_REFUSALS_PER_PHASE = 10
# The quota is exceeded, or the server is short of memory.
REFUSALS = (429, 507)


class Workload:
    def __init__(self, api: Api, seed: int) -> None:
        self.api = api
        self.random = random.Random(seed)
        self.codes: Counter[int] = Counter()
        # The end of each object's last acknowledged value.
        self.stored: dict[str, str] = {}

    def _noise(self, size: int) -> str:
        return base64.b64encode(self.random.randbytes(size * 3 // 4)).decode()

    def run_phase(self, phase: int) -> None:
        """Creates or rewrites objects whose values are alike in groups, since such values share their memory."""
        creates = phase == 0 or self.random.random() < 0.3
        group_size = self.random.choice([1, 2, 20, 2000] if phase else [20, 2000])
        size = self.random.choice([20_000, 60_000, 200_000])
        if creates:
            names = [f"{self.random.getrandbits(48):x}" for _ in range(MAX_WRITES_PER_PHASE)]
        else:
            names = self.random.sample(sorted(self.stored), min(len(self.stored), MAX_WRITES_PER_PHASE))
        common, refusals = "", 0
        for index, name in enumerate(names):
            if index % group_size == 0:
                common = self._noise(size)
            refusals += not self._write(name, common + self._noise(16))
            if refusals == MAX_REFUSALS_PER_PHASE:
                break
        if self.random.random() < 0.5:
            # The survivors keep the values of the deleted objects in memory.
            for name in list(self.stored)[::2]:
                self.api.require("DELETE", f"{CONFIG_MAPS}/{name}")
                del self.stored[name]

    def _write(self, name: str, value: str) -> bool:
        method, path = ("PUT", f"{CONFIG_MAPS}/{name}") if name in self.stored else ("POST", CONFIG_MAPS)
        response = self.api.send(method, path, {"metadata": {"name": name}, "data": {"value": value}})
        self.codes[response.code] += 1
        if response.ok:
            self.stored[name] = value[-16:]
        elif response.code not in REFUSALS:
            raise AssertionError(f"{method} {name} failed with {response.code}: {response.body.get('message')}")
        return response.ok


def run(host: Host, seed: int) -> None:
    has_etcd = seed % 3 == 2
    limit_mib = 512 if has_etcd else 256
    with new_server(host, limit_mib, ["--cluster-init"] if has_etcd else []) as server:
        workload = Workload(server.start(), seed)
        for phase in range(PHASES):
            workload.run_phase(phase)
        heap = server.heap_mib()
        server.kill()
        api = server.start()
        for name, ending in list(workload.stored.items())[::20]:
            value = api.require("GET", f"{CONFIG_MAPS}/{name}")["data"]["value"]
            assert value.endswith(ending), f"seed {seed}: {name} lost an acknowledged write"
            api.require("DELETE", f"{CONFIG_MAPS}/{name}")
        assert server.oom_kills() == 0, f"seed {seed}: a process was killed for lack of memory"
        print(
            f"seed {seed}, {'etcd' if has_etcd else 'embedded'}, {limit_mib} MiB: responses {dict(workload.codes)}, "
            f"{heap:.0f} MiB of heap, {server.heap_mib():.0f} after the restart",
            flush=True,
        )
