"""The control plane under test: its API, and the CPU time and memory of its processes."""

import base64
import copy
import http.client
import json
import re
import ssl
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

Object = dict[str, Any]
JSON = "application/json"
MERGE_PATCH = "application/merge-patch+json"


def figure(name: str, value: float, unit: str) -> None:
    """Prints a result in the format of `skiff bench`."""
    print(name, f"{value:.0f}" if value >= 100 else f"{value:.3g}", unit, flush=True)


class RequestError(Exception):
    def __init__(self, request: str, status: int, body: bytes) -> None:
        super().__init__(f"{request}: {status} {body[:300]!r}")
        self.status = status


class Cluster:
    """A client with one HTTP/1.1 connection, for a kubeconfig that embeds a client certificate."""

    def __init__(self, kubeconfig: Path, pids: list[int], timeout: float) -> None:
        fields = dict(re.findall(r'([\w-]+)"?: *"?([^\s",]+)', kubeconfig.read_text()))
        self.host = urlsplit(fields["server"]).netloc
        self.tls = ssl.create_default_context(cadata=base64.b64decode(fields["certificate-authority-data"]).decode())
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(base64.b64decode(fields["client-certificate-data"]) + base64.b64decode(fields["client-key-data"]))
            self.tls.load_cert_chain(file.name)
        self.pids = pids
        self.etcd_pids = [pid for pid in pids if Path(f"/proc/{pid}/comm").read_text() == "etcd\n"]
        self.timeout = timeout
        self.connection = self.connect()

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self.host, context=self.tls, timeout=120)

    def with_new_connection(self) -> "Cluster":
        """A client for another thread."""
        other = copy.copy(self)
        other.connection = self.connect()
        return other

    def send(self, method: str, path: str, body: Object | None = None, content_type: str = JSON, accept: str = JSON) -> bytes:
        """The body of a successful response. Like client-go, it repeats a throttled request up to ten times."""
        payload = None if body is None else json.dumps(body)
        for _ in range(11):
            self.connection.request(method, path, payload, {"Content-Type": content_type, "Accept": accept})
            response = self.connection.getresponse()
            data = response.read()
            if response.status != 429:
                break
            time.sleep(1)
        if response.status >= 300:
            raise RequestError(f"{method} {path}", response.status, data)
        return data

    def get(self, path: str) -> Object:
        found: Object = json.loads(self.send("GET", path))
        return found

    def pause(self, seconds: float) -> None:
        """Sleeps without a connection, which the server might close meanwhile."""
        self.connection.close()
        time.sleep(seconds)

    def wait_for(self, what: str, condition: Callable[[], bool], interval: float = 0.2) -> None:
        deadline = time.monotonic() + self.timeout
        while not condition():
            if time.monotonic() > deadline:
                raise SystemExit(f"timed out after {self.timeout:.0f} s waiting for {what}")
            time.sleep(interval)

    def cpu_ms(self) -> float:
        return cpu_ms(self.pids)

    def cpu_ms_each(self, count: int, action: Callable[[int], object]) -> float:
        """The control plane's mean CPU time for one of `count` numbered actions."""
        before = self.cpu_ms()
        for number in range(count):
            action(number)
        return (self.cpu_ms() - before) / count

    def memory_mib(self, field: str) -> float:
        return memory_mib(self.pids, field)

    def report_peak_memory(self) -> None:
        figure("peak-memory", self.memory_mib("VmHWM"), "MiB")
        if self.etcd_pids:
            figure("peak-memory-of-etcd", memory_mib(self.etcd_pids, "VmHWM"), "MiB")
            # The rest is mostly its database file, whose pages the kernel can reclaim.
            figure("anonymous-memory-of-etcd", memory_mib(self.etcd_pids, "RssAnon"), "MiB")


def cpu_ms(pids: list[int]) -> float:
    # The clock ID that clock_getcpuclockid(3) returns on Linux; /proc counts only in steps of 10 ms.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids) * 1000


def memory_mib(pids: list[int], field: str) -> float:
    """The sum of a field of /proc/PID/status, such as VmRSS."""
    lines = (line.split() for pid in pids for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return sum(int(line[1]) for line in lines if line[0] == f"{field}:") / 1024
