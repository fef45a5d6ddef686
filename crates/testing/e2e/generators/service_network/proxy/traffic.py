"""Servers that tell each client who they are and what source they saw, and the clients that ask them."""

import errno
import itertools
import os
import selectors
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from .site import ASSIGNED, GATEWAY, NODE, POD_1, POD_2, REMOTE_1, REMOTE_2, VIRTUAL, Host, Site, family_of

TARGET_PORTS = [8080, 8081]
SERVICE_PORTS = [80, 81, 82, 83, 84, 85]
NODE_PORTS = [30000 + port for port in SERVICE_PORTS]
#: Who listens on which ports. The node and the gateway take the connections that are wrongly left alone.
LISTENERS = [
    *((host, TARGET_PORTS) for host in (POD_1, POD_2, REMOTE_1, REMOTE_2, GATEWAY)),
    (NODE, TARGET_PORTS + SERVICE_PORTS + NODE_PORTS),
    *((host, SERVICE_PORTS) for host in (*VIRTUAL, ASSIGNED)),
]
#: Closing sends a reset, which leaves no socket in TIME_WAIT.
NO_LINGER = struct.pack("ii", 1, 0)
MAX_OPEN_CONNECTIONS = 800


@dataclass(frozen=True)
class Probe:
    client: Host
    address: str
    protocol: str
    port: int
    #: What the address is to its Service.
    frontend: str


@dataclass(frozen=True, order=True)
class Outcome:
    #: The server's name and port, or else `refused`, `dropped` or another error.
    result: str
    #: How the server saw the client.
    source: str = ""


@dataclass
class Connection:
    probe: Probe
    socket: socket.socket
    outcome: Outcome | None = None


class Traffic:
    """All sockets of a site. One thread serves them, while it waits for responses."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._selector = selectors.DefaultSelector()
        self._waiting = 0
        # A port that is used again too soon would meet the conntrack entry of its last connection.
        self._source_ports = itertools.cycle(range(11_000, 29_000))
        for (host, ports), family, protocol in itertools.product(LISTENERS, ["IPv4", "IPv6"], ["TCP", "UDP"]):
            for port in ports:
                server = site.open_socket(host, family, protocol)
                server.bind((host.address(family), port))
                if protocol == "TCP":
                    server.listen(MAX_OPEN_CONNECTIONS)
                self._selector.register(server, selectors.EVENT_READ, partial(self._serve, server, f"{host.name}:{port}"))

    def _serve(self, server: socket.socket, name: str) -> None:
        try:
            while True:
                if server.type == socket.SOCK_DGRAM:
                    peer = server.recvfrom(16)[1]
                    server.sendto(f"{name} {peer[0]} {peer[1]}".encode(), peer)
                    continue
                accepted, peer = server.accept()
                with accepted:
                    accepted.send(f"{name} {peer[0]} {peer[1]}".encode())
        except (BlockingIOError, ConnectionError):
            # Nothing more is pending, or a client has given up and counts as dropped.
            return

    def connect(self, probe: Probe) -> Connection:
        family = family_of(probe.address)
        client = self._site.open_socket(probe.client, family, probe.protocol)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
        # The node's own programs leave the choice of their address to the kernel.
        client.bind(("" if probe.client == NODE else probe.client.address(family), next(self._source_ports)))
        connection = Connection(probe, client)
        self._attempt(connection, lambda: client.connect((probe.address, probe.port)))
        self.request(connection)
        return connection

    def _attempt(self, connection: Connection, action: Callable[[], object]) -> None:
        try:
            action()
        except BlockingIOError:
            return
        except OSError as error:
            # A local sender learns at once that a rule has stopped its packet. If that was a reject, an error follows.
            if error.errno != errno.EPERM:
                connection.outcome = Outcome("refused" if error.errno == errno.ECONNREFUSED else str(error.strerror))

    def request(self, connection: Connection) -> None:
        """Expects a response on the connection, unless it has an outcome."""
        if connection.outcome is None and connection.probe.protocol == "UDP":
            self._attempt(connection, lambda: connection.socket.send(b"?"))
        if connection.outcome is None:
            self._selector.register(connection.socket, selectors.EVENT_READ, partial(self._receive, connection))
            self._waiting += 1

    def _receive(self, connection: Connection) -> None:
        def read_response() -> None:
            # An ICMP error that comes while `connect` runs would end a TCP connection only at its first retransmission.
            if error := connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(error, os.strerror(error))
            name, address, port = connection.socket.recv(128).decode().split()
            own_address, own_port = connection.socket.getsockname()[:2]
            # Masquerading is to pick a random port.
            masqueraded = f"{address}, {'same' if int(port) == own_port else 'other'} port"
            connection.outcome = Outcome(name, "client" if (address, int(port)) == (own_address, own_port) else masqueraded)

        self._attempt(connection, read_response)
        if connection.outcome is not None:
            self._selector.unregister(connection.socket)
            self._waiting -= 1

    def wait(self, connections: list[Connection], silence_seconds: float) -> None:
        """Gives every connection its outcome. It counts as dropped once nothing has happened for this long."""
        while self._waiting and (events := self._selector.select(silence_seconds)):
            for key, _ in events:
                key.data()
        for connection in connections:
            if connection.outcome is None:
                connection.outcome = Outcome("dropped")
                self._selector.unregister(connection.socket)
        self._waiting = 0

    def send(self, probes: list[Probe], attempts: int, silence_seconds: float) -> dict[Probe, set[Outcome]]:
        """The distinct outcomes of several connections for each probe."""
        outcomes: dict[Probe, set[Outcome]] = {probe: set() for probe in probes}
        batch_size = MAX_OPEN_CONNECTIONS // attempts
        for start in range(0, len(probes), batch_size):
            connections = [self.connect(probe) for probe in probes[start : start + batch_size] for _ in range(attempts)]
            self.wait(connections, silence_seconds)
            for connection in connections:
                assert connection.outcome is not None
                outcomes[connection.probe].add(connection.outcome)
                connection.socket.close()
        return outcomes

    def check_health(self, port: int) -> str:
        """The status and the weight that a load balancer gets from a health check node port."""
        with self._site.open_socket(POD_1, "IPv4", "TCP") as client:
            client.settimeout(60)
            try:
                client.connect((NODE.ipv4, port))
            except ConnectionRefusedError:
                return "refused"
            client.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
            with client.makefile() as response:
                lines = response.read().lower().splitlines()
        return " ".join([lines[0].split()[1], *(line for line in lines if line.startswith("x-load-balancing"))])
