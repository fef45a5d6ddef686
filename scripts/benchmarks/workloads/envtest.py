"""Starts a control plane as controller-runtime's envtest does, and measures that or a real suite. See scripts/bench-envtest."""

import argparse
import http.client
import json
import os
import resource
import shutil
import socket
import ssl
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

POLL_SECONDS = 0.1
TIMEOUT_SECONDS = 60


def wait_for(what: str, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(POLL_SECONDS)


def reserve_port() -> socket.socket:
    """The kernel gives the port to no client while this socket exists, but a server can listen on it."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return reservation


def issue_certificates(directory: Path) -> None:
    leaf = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
    for name, options in {
        "ca": "-subj /CN=ca",
        "sa-signer": "-subj /CN=signer",
        "admin": f"{leaf} -subj /O=system:masters/CN=admin",
        "apiserver": f"{leaf} -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1",
    }.items():
        command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key -out {name}.crt {options}"
        subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)


def is_healthy(connection: http.client.HTTPConnection, path: str) -> bool:
    try:
        connection.request("GET", path)
        return connection.getresponse().status == 200
    except ConnectionRefusedError:
        return False
    finally:
        connection.close()


class ControlPlane:
    """`etcd` and `kube-apiserver` from a directory, with envtest's flags and any others for the API server."""

    def __init__(self, assets: str, *flags: str, output: int | None = None) -> None:
        self.assets = Path(assets)
        self.flags = flags
        self.output = output
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.reservations = [reserve_port() for _ in range(3)]
        self.etcd_port, self.peer_port, self.port = (reservation.getsockname()[1] for reservation in self.reservations)
        self.data_dir, self.cert_dir = (Path(tempfile.mkdtemp(prefix="k8s_test_framework_")) for _ in range(2))

        issue_certificates(self.cert_dir)
        self.tls = ssl.create_default_context(cafile=self.cert_dir / "ca.crt")
        self.tls.load_cert_chain(self.cert_dir / "admin.crt", self.cert_dir / "admin.key")

    def __enter__(self) -> Self:
        self.start_etcd()
        self.start_api_server()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop("kube-apiserver")
        self.stop("etcd")
        shutil.rmtree(self.data_dir)
        shutil.rmtree(self.cert_dir)

    def has_flag(self, program: str, flag: str) -> bool:
        usage = subprocess.check_output([self.assets / program, "--help"], stderr=subprocess.STDOUT, text=True)
        return any(line.strip().startswith(flag) for line in usage.splitlines())

    def start(self, program: str, flags: list[str], connection: http.client.HTTPConnection, path: str) -> None:
        process = subprocess.Popen([self.assets / program, *flags], stdout=self.output, stderr=self.output, process_group=0)
        self.processes[program] = process
        wait_for(program, lambda: process.poll() is not None or is_healthy(connection, path))
        if process.returncode is not None:
            raise RuntimeError(f"{program} exited with {process.returncode}")

    def start_etcd(self) -> None:
        url = f"http://127.0.0.1:{self.etcd_port}"
        flags = [
            f"--advertise-client-urls={url}",
            f"--data-dir={self.data_dir}",
            f"--listen-client-urls={url}",
            f"--listen-peer-urls=http://127.0.0.1:{self.peer_port}",
        ]
        if self.has_flag("etcd", "--unsafe-no-fsync"):
            flags.append("--unsafe-no-fsync=true")
        self.start("etcd", flags, http.client.HTTPConnection("127.0.0.1", self.etcd_port, TIMEOUT_SECONDS), "/health")

    def start_api_server(self) -> None:
        flags = [
            "--allow-privileged=true",
            "--authorization-mode=RBAC",
            "--bind-address=127.0.0.1",
            f"--cert-dir={self.cert_dir}",
            f"--client-ca-file={self.cert_dir}/ca.crt",
            "--disable-admission-plugins=ServiceAccount",
            f"--etcd-servers=http://127.0.0.1:{self.etcd_port}",
            f"--secure-port={self.port}",
            f"--service-account-issuer=https://127.0.0.1:{self.port}/",
            f"--service-account-key-file={self.cert_dir}/sa-signer.crt",
            f"--service-account-signing-key-file={self.cert_dir}/sa-signer.key",
            "--service-cluster-ip-range=10.0.0.0/24",
            *self.flags,
        ]
        if self.has_flag("kube-apiserver", "--insecure-port"):
            flags.append("--insecure-port=0")

        anonymous = ssl.create_default_context(cafile=self.cert_dir / "ca.crt")
        self.start("kube-apiserver", flags, self.connect(anonymous), "/healthz")

    def stop(self, program: str) -> int:
        process = self.processes.pop(program)
        process.terminate()
        return process.wait(TIMEOUT_SECONDS)

    def connect(self, tls: ssl.SSLContext) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS, context=tls)

    def request(self, method: str, path: str, body: object = None, user: str = "") -> tuple[int, Any]:
        headers = {"Content-Type": "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"}
        if user:
            headers["Impersonate-User"] = user

        connection = self.connect(self.tls)
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.load(response)

    def memory_mib(self) -> float:
        rollups = "".join(Path(f"/proc/{process.pid}/smaps_rollup").read_text() for process in self.processes.values())
        return sum(int(line.split()[1]) for line in rollups.splitlines() if line.startswith("Pss:")) / 1024


def measure_start(assets: str) -> dict[str, float]:
    control_plane = ControlPlane(assets, output=subprocess.DEVNULL)
    began = time.monotonic()
    with control_plane:
        started = time.monotonic()
        memory = control_plane.memory_mib()
    return {"start (s)": started - began, "stop (s)": time.monotonic() - started, "memory (MiB PSS)": memory}


def cpu_seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure_suite(assets: str, command: str) -> dict[str, float]:
    began, cpu_before = time.monotonic(), cpu_seconds_of_children()
    subprocess.run(["sh", "-c", command], env={**os.environ, "KUBEBUILDER_ASSETS": assets}, check=True, stdout=subprocess.DEVNULL)
    return {"suite (s)": time.monotonic() - began, "suite and control plane (CPU s)": cpu_seconds_of_children() - cpu_before}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--suite", help="a shell command that runs a compiled suite")
    parser.add_argument("assets", nargs="+", help="directories for KUBEBUILDER_ASSETS")
    arguments = parser.parse_args()

    # The control planes take turns, so that a slow minute of the machine affects all of them.
    results: dict[tuple[str, str], list[float]] = {}
    for _ in range(arguments.runs):
        for assets in arguments.assets:
            measured = measure_suite(assets, arguments.suite) if arguments.suite else measure_start(assets)
            for name, value in measured.items():
                results.setdefault((name, Path(assets).name), []).append(value)

    for (name, assets), values in sorted(results.items()):
        print(f"{name:32} {assets:12} {statistics.median(values):7.2f} ({min(values):.2f} to {max(values):.2f})")


if __name__ == "__main__":
    main()
