"""The loads of scripts/bench-features. It prints one line for each run, as summary.py reads them."""

import argparse
import http.client
import json
import resource
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote, urlsplit

from . import fleet
from .cluster import MERGE_PATCH, Cluster, Object, cpu_ms
from .encodings import ENCODINGS

REPLICAS = 5
# One in so many applications cannot be scheduled.
BROKEN_EVERY = 20
CORE = "/api/v1/namespaces/default"
BACKENDS_PER_VOLUME = 30
BACKENDS_PER_SLICE = 100


class Bench:
    def __init__(self, skiff: Path, data: Path, size: int, runs: int) -> None:
        self.skiff = skiff
        self.data = data
        self.size = size
        self.runs = runs
        # Hollow nodes are not part of what is measured.
        daemons = output("pgrep", "--full", r"^\S+ (server|agent|runtime) ").split()
        self.cluster = Cluster(data / "server/cred/admin.kubeconfig", [int(pid) for pid in daemons], timeout=900)

    def cpu_ms(self) -> float:
        """Of the daemons and of the commands that have ended."""
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return self.cluster.cpu_ms() + (commands.ru_utime + commands.ru_stime) * 1000

    def record(self, name: str, value: float, unit: str) -> None:
        print(self.size, name, f"{value:.1f}", unit, sep="\t", flush=True)

    @contextmanager
    def timed(self, name: str) -> Iterator[None]:
        # The server might close it meanwhile.
        self.cluster.connection.close()
        began, cpu = time.monotonic(), self.cpu_ms()
        yield
        self.record(name, (time.monotonic() - began) * 1000, "ms")
        self.record(name, self.cpu_ms() - cpu, "ms of CPU")

    def command(self, name: str, arguments: str, expected: str) -> None:
        """Times `skiff ARGUMENTS`, in which `{run}` is the run's number. Its output must contain `expected`."""
        for run in range(self.runs):
            with self.timed(name):
                printed = output(self.skiff, *arguments.format(run=run).split())
            require(expected, printed, name)

    def page(self, name: str, url: str, expected: str) -> None:
        """Times a page until it has loaded: in a console that has just started, and then again."""
        for _ in range(self.runs):
            with self.console() as load:
                for visit in ("first", "next"):
                    with self.timed(f"console: {name}, {visit} visit"):
                        html = load(url)
                    require(expected, html, url)

    @contextmanager
    def console(self) -> Iterator[Callable[[str], str]]:
        with subprocess.Popen([self.skiff, "console", "--no-browser", "--log-level", "warn"], stdout=subprocess.PIPE, text=True) as console:
            self.cluster.pids.append(console.pid)
            try:
                link = next(line.strip() for line in console.stdout or [] if "#key=" in line)
                yield lambda url: load_page(link, url)
            finally:
                self.cluster.pids.remove(console.pid)
                console.terminate()

    def wait_until_quiet(self) -> None:
        """The controllers' remaining work would count as that of the next command."""
        def is_quiet() -> bool:
            before = cpu_ms(self.cluster.pids)
            self.cluster.pause(1)
            return cpu_ms(self.cluster.pids) - before < 100

        self.cluster.wait_for("the cluster to be idle", is_quiet)


def output(*command: str | Path) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{command} failed: {done.stdout[-2000:]}")
    return done.stdout


def require(expected: str, text: str, what: str) -> None:
    if expected not in text:
        raise SystemExit(f"{what} lacks {expected!r}: {text[-2000:]}")


def load_page(link: str, url: str) -> str:
    """The first frame of a page that waits for no more data."""
    address = urlsplit(link)
    connection = http.client.HTTPConnection(address.netloc, timeout=120)
    key = address.fragment.removeprefix("key=")
    connection.request("GET", f"/data/page?url={quote(url, safe='')}", headers={"Authorization": f"Bearer {key}"})
    try:
        frames = (str(json.loads(line)["html"]) for line in connection.getresponse())
        return next(html for html in frames if 'aria-busy="true"' not in html)
    finally:
        connection.close()


def deploy(cluster: Cluster, apps: int) -> None:
    def is_available() -> bool:
        deployments = cluster.get("/apis/apps/v1/deployments")["items"]
        return all(deployment["status"].get("availableReplicas") == REPLICAS for deployment in deployments)

    for app in range(apps):
        fleet.create(cluster, app, REPLICAS)
    cluster.wait_for("the applications", is_available, interval=1)

    unschedulable = {"spec": {"template": {"spec": {"nodeSelector": {"disk": "none"}}}}}
    for app in range(0, apps, BROKEN_EVERY):
        cluster.send("PATCH", fleet.deployment_path(app), unschedulable, MERGE_PATCH)


def measure_why(bench: Bench) -> None:
    bench.command("why -A", "why -A", "app-0")
    bench.command("why of a namespace", "why -n team-0", "app-0")
    bench.command("why of a Deployment", "why -n team-0 deployment/app-0", "disk")
    bench.command("why --to", "why -n team-0 deployment/app-1 --to app-2:80", "app-2")
    bench.command("kubectl get why -A", "kubectl get why -A", "app-0")


def measure_tables(bench: Bench) -> None:
    """The server's share of `kubectl get`."""
    for path in ("api/v1/events", "api/v1/pods", "api/v1/services", "api/v1/configmaps", "apis/discovery.k8s.io/v1/endpointslices"):
        for encoding in ("json", "table"):
            for _ in range(bench.runs):
                before = bench.cluster.cpu_ms()
                bench.cluster.send("GET", f"/{path}", accept=ENCODINGS[encoding])
                bench.record(f"list of {path.rpartition('/')[2]}, {encoding}", bench.cluster.cpu_ms() - before, "ms of CPU")


def measure_console(bench: Bench) -> None:
    bench.page("overview", "/", "app-0")
    bench.page("applications", "/applications", "app-0")
    bench.page("pods", "/resources/pods", "app-0")
    bench.page("nodes", "/resources/nodes", "hollow-1")
    bench.page("a Deployment", "/resources/deployments.apps/team-0/app-0", "disk")
    bench.page("timeline", "/timeline", "app-")
    bench.page("search", "/resources?q=app-20", "/app-20")


def measure_history(bench: Bench) -> None:
    """A ConfigMap has as many changes as there are applications, and a deleted namespace as many objects."""
    cluster = bench.cluster
    cluster.send("POST", "/api/v1/namespaces", {"metadata": {"name": "gone"}})
    cluster.send("POST", f"{CORE}/configmaps", {"metadata": {"name": "edited"}})
    for number in range(bench.size):
        data = {"data": {"config": f"{'x' * 500} version-{number}"}}
        cluster.send("PATCH", f"{CORE}/configmaps/edited", data, MERGE_PATCH)
        cluster.send("POST", "/api/v1/namespaces/gone/configmaps", {"metadata": {"name": f"lost-{number}"}, **data})
    cluster.send("DELETE", "/api/v1/namespaces/gone")
    cluster.wait_for("the namespace's deletion", lambda: b'"gone"' not in cluster.send("GET", "/api/v1/namespaces"))
    bench.wait_until_quiet()

    bench.command("history of a Deployment", "history -n team-0 deployment/app-0", "nodeSelector")
    bench.command("history, the latest changes", "history configmap/edited", "config")
    bench.command("history, all changes", "history configmap/edited --limit 0", "config")
    bench.command("history --revert", "history configmap/edited --revert", "config")
    bench.command("history --contents", "history namespace/gone --contents", "lost-0")
    bench.command("history --forget", "history -n gone configmap/lost-{run} --forget", "lost-")


def measure_users(bench: Bench) -> None:
    """There is a user for every five applications."""
    for number in range(bench.size // 5):
        output(bench.skiff, "user", "add", f"user-{number}", "--namespace", "team-0", "--role", "view")
    bench.command("user add", "user add new-{run} --namespace team-0 --role edit", "client-key-data")
    bench.command("user list", "user list", "new-0")
    bench.command("user remove", "user remove new-{run}", "new-")


def measure_api(bench: Bench) -> None:
    deploy(bench.cluster, bench.size)
    bench.wait_until_quiet()
    measure_why(bench)
    measure_tables(bench)
    measure_console(bench)
    measure_history(bench)
    measure_users(bench)
    bench.command("snapshot save", f"snapshot save -d {bench.data} {bench.data}/../saved-{{run}}", "saved-")
    bench.command("snapshot verify", f"snapshot verify -d {bench.data} {bench.data}/../saved-{{run}}", "saved-")


def run_failing_pods(cluster: Cluster, count: int) -> None:
    """Each writes to a volume of its own."""
    for number in range(count):
        name = f"data-{number}"
        request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
        cluster.send("POST", f"{CORE}/persistentvolumeclaims", {"metadata": {"name": name}, "spec": request})
        container = {
            "name": "main",
            "image": "skiff.local/busybox:1.35",
            "command": ["sh", "-c", "echo text >/data/file; echo last words; exit 1"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }
        volume = {"name": "data", "persistentVolumeClaim": {"claimName": name}}
        spec = {"restartPolicy": "Never", "containers": [container], "volumes": [volume]}
        cluster.send("POST", f"{CORE}/pods", {"metadata": {"name": name}, "spec": spec})
    failed = f"{CORE}/pods?fieldSelector=status.phase=Failed"
    cluster.wait_for("the pods' failure", lambda: len(cluster.get(failed)["items"]) == count, interval=1)


def endpoint_slice(name: str, addresses: list[str]) -> Object:
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": "wide"}},
        "addressType": "IPv4",
        "ports": [{"port": 80}],
        "endpoints": [{"addresses": [address]} for address in addresses],
    }


def measure_wide_service(bench: Bench) -> None:
    """The time until a Service's new backend is in the kernel. The CPU time lacks that of `nft`, which the agent runs."""
    cluster = bench.cluster
    slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"

    def add_backends(name: str, addresses: list[str]) -> None:
        cluster.send("POST", slices, endpoint_slice(name, addresses))

    def wait_for_backend(address: str) -> None:
        def is_there() -> bool:
            lookup = ["nft", "get", "element", "ip", "skiff-proxy", "hairpin", f"{{ {address} . {address} }}"]
            return subprocess.run(lookup, capture_output=True, check=False).returncode == 0

        cluster.wait_for(f"the rules for {address}", is_there, interval=0.02)

    cluster.send("POST", f"{CORE}/services", {"metadata": {"name": "wide"}, "spec": {"ports": [{"port": 80}]}})
    addresses = [f"10.42.{100 + number // 250}.{1 + number % 250}" for number in range(bench.size * BACKENDS_PER_VOLUME)]
    for first in range(0, len(addresses), BACKENDS_PER_SLICE):
        add_backends(f"wide-{first}", addresses[first : first + BACKENDS_PER_SLICE])
    wait_for_backend(addresses[-1])

    for run in range(bench.runs):
        bench.wait_until_quiet()
        began = time.monotonic()
        add_backends(f"further-{run}", [f"10.42.99.{run + 1}"])
        wait_for_backend(f"10.42.99.{run + 1}")
        bench.record("a further backend of a Service", (time.monotonic() - began) * 1000, "ms")


def measure_node(bench: Bench) -> None:
    cluster = bench.cluster
    # Each run of `undelete` and of `purge` uses one up.
    count = max(bench.size, 2 * bench.runs)
    run_failing_pods(cluster, count)
    bench.wait_until_quiet()
    bench.command("why -A, with failed pods", "why -A", "data-0")
    bench.command("volume list", "volume list", "data-0")
    bench.page("volumes", "/resources/persistentvolumeclaims", "data-0")

    cluster.send("DELETE", f"{CORE}/pods")
    cluster.send("DELETE", f"{CORE}/persistentvolumeclaims")
    cluster.wait_for("the volumes' deletion", lambda: not cluster.get("/api/v1/persistentvolumes")["items"], interval=1)
    bench.wait_until_quiet()
    bench.command("why of a deleted pod", "why pod/data-0", "last words")
    bench.page("a namespace's last day", "/resources/namespaces/default?tab=Last+day", "/pods/default/data-")
    bench.command("volume list, with deleted volumes", "volume list", "data-0")
    bench.command("volume undelete", "volume undelete data-{run}", "data-")
    for run in range(bench.runs):
        with bench.timed("volume purge"):
            output(bench.skiff, "volume", "purge", f"data-{count - 1 - run}")
    measure_wide_service(bench)


def measure_backups(bench: Bench) -> None:
    run_failing_pods(bench.cluster, bench.size)
    bench.cluster.send("DELETE", f"{CORE}/pods")
    with bench.timed("first backups of all volumes"):
        for number in range(bench.size):
            output(bench.skiff, "volume", "backup", f"data-{number}")

    bench.command("volume backup", "volume backup data-0", "saved backup")
    bench.command("volume list, with backups", "volume list", "data-0")
    bench.command("volume check", "volume check data-0", "can be restored")
    bench.command("volume restore", "volume restore data-{run}", "restored backup")

    for volume in bench.cluster.get("/api/v1/persistentvolumes")["items"]:
        shutil.rmtree(volume["spec"]["local"]["path"])
    with bench.timed("volume restore --all"):
        printed = output(bench.skiff, "volume", "restore", "--all")
    for number in range(bench.size):
        require(f"default/data-{number}: restored backup", printed, "volume restore --all")


def run_configured_pods(cluster: Cluster, count: int) -> None:
    """Each is a web server with a ConfigMap of its own."""
    for number in range(count):
        name = f"web-{number}"
        cluster.send("POST", f"{CORE}/configmaps", {"metadata": {"name": name}, "data": {"page": "x" * 2000}})
        container = {
            "name": "main",
            "image": "skiff.local/busybox:1.35",
            "command": ["httpd", "-f"],
            "volumeMounts": [{"name": "pages", "mountPath": "/pages"}],
        }
        spec = {"containers": [container], "volumes": [{"name": "pages", "configMap": {"name": name}}]}
        cluster.send("POST", f"{CORE}/pods", {"metadata": {"name": name}, "spec": spec})
    running = f"{CORE}/pods?fieldSelector=status.phase=Running"
    cluster.wait_for("the pods", lambda: len(cluster.get(running)["items"]) == count, interval=1)


def count_processes(pattern: str) -> int:
    return len(subprocess.run(["pgrep", "--full", pattern], capture_output=True, check=False).stdout.split())


def kill(cluster: Cluster, pattern: str) -> None:
    """The benchmark's machine has a PID namespace, so this finds no process of the host."""
    output("pkill", "-KILL", "--full", pattern)
    cluster.wait_for(f"the exit of {pattern}", lambda: count_processes(pattern) == 0)


def measure_offline(bench: Bench) -> None:
    cluster = bench.cluster
    run_configured_pods(cluster, bench.size)
    bench.wait_until_quiet()
    for run in range(bench.runs):
        before = cluster.cpu_ms()
        cluster.send("PATCH", f"{CORE}/configmaps/web-0", {"data": {"page": str(run)}}, MERGE_PATCH)
        # The node saves a change within a second.
        cluster.pause(2)
        bench.record("a changed ConfigMap, with two idle seconds", cluster.cpu_ms() - before, "ms of CPU")

    agent = output("pgrep", "--full", r"^\S+ agent ").strip()
    arguments = Path(f"/proc/{agent}/cmdline").read_text().split("\0")[:-1]
    kill(cluster, r"^\S+ (server|agent) ")
    kill(cluster, "^httpd ")

    began = time.monotonic()
    with subprocess.Popen(arguments, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as restarted:
        try:
            cluster.wait_for("the containers", lambda: count_processes("^httpd ") == bench.size)
        finally:
            restarted.kill()
    bench.record("a start without a server, which waits 10 s for one", (time.monotonic() - began) * 1000, "ms")


PARTS = {"api": measure_api, "node": measure_node, "backups": measure_backups, "offline": measure_offline}

parser = argparse.ArgumentParser(prog="python3 -m workloads.features")
parser.add_argument("part", choices=PARTS)
parser.add_argument("size", type=int)
parser.add_argument("skiff", type=Path)
parser.add_argument("data", type=Path, help="the server's data directory")
parser.add_argument("--runs", type=int, required=True)
flags = parser.parse_args()
PARTS[flags.part](Bench(flags.skiff, flags.data, flags.size, flags.runs))
