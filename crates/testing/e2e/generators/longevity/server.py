"""A server without an agent, in a memory cgroup of its own."""

import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from os import kill
from pathlib import Path

from control_loops.api import Api, wait_until

CGROUPS = Path("/sys/fs/cgroup")


@dataclass(frozen=True)
class Host:
    binary: Path
    directory: Path
    cgroup: str


class Server:
    def __init__(self, host: Host, cgroup: Path, flags: list[str]) -> None:
        self.data_dir = host.directory / "data"
        self._log = host.directory / "server.log"
        self._cgroup = cgroup
        self._command = [str(host.binary), "server", "--disable-agent", "--data-dir", str(self.data_dir), *flags]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> Api:
        joining = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(self._cgroup)]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen([*joining, *self._command], stdout=log, stderr=log)
        wait_until("the server is ready", self._is_ready)
        return self._connect()

    def _connect(self) -> Api:
        credential = self.data_dir / "server/tls/admin.pem"
        return Api("127.0.0.1:6443", self.data_dir / "server/tls/ca.pem", credential, credential)

    def _is_ready(self) -> bool:
        if self._process is None or self._process.poll() is not None:
            raise RuntimeError(f"the server has exited: {self._log.read_text()[-2000:]}")
        try:
            return self._connect().send("GET", "/readyz").ok
        except OSError:
            return False

    def _members(self) -> list[int]:
        return [int(pid) for pid in (self._cgroup / "cgroup.procs").read_text().split()]

    def kill(self) -> None:
        """Kills the server and its etcd, as a power failure does."""
        for pid in self._members():
            with suppress(ProcessLookupError):
                kill(pid, signal.SIGKILL)
        if self._process is not None:
            self._process.wait()
        wait_until("the cgroup is empty", lambda: not self._members())

    def oom_kills(self) -> int:
        events = self._cgroup / "memory.events"
        text = (events if events.exists() else self._cgroup / "memory.oom_control").read_text()
        return int(dict(line.split() for line in text.splitlines())["oom_kill"])

    def heap_mib(self) -> float:
        """The anonymous memory of the server and its children."""
        lines = (line for pid in self._members() for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        return sum(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024

    def disk_mib(self) -> float:
        # Files that the server removes meanwhile make du fail, but its sum is right.
        usage = subprocess.run(["du", "-sk", self.data_dir], capture_output=True, text=True, check=False)
        return int(usage.stdout.split()[0]) / 1024


@contextmanager
def new_server(host: Host, limit_mib: int, flags: list[str]) -> Iterator[Server]:
    is_unified = (CGROUPS / "cgroup.controllers").exists()
    cgroup = (CGROUPS if is_unified else CGROUPS / "memory") / host.cgroup
    cgroup.mkdir(exist_ok=True)
    (cgroup / ("memory.max" if is_unified else "memory.limit_in_bytes")).write_text(str(limit_mib << 20))
    server = Server(host, cgroup, flags)
    try:
        yield server
    finally:
        server.kill()
        cgroup.rmdir()
        shutil.rmtree(server.data_dir, ignore_errors=True)
