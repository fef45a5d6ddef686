"""A node with pods, another node's pods and outside hosts, each in a network namespace. Each proxy gets such a site.

    pod-1, pod-2, client ── bridge ── node ─┬─ remote    pods of another node, routed
                                            ├─ outside   clients that are routed to the node
                                            └─ gateway   the default route; it takes what the node does not translate
"""

import ctypes
import os
import socket
import subprocess
from dataclasses import dataclass

NODE_NAME = "here"
NODE_ZONE = "east"
POD_CIDRS = {"IPv4": "10.42.0.0/16", "IPv6": "fd42::/56"}
CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Host:
    name: str
    namespace: str
    ipv4: str
    ipv6: str

    def address(self, family: str) -> str:
        return self.ipv4 if family == "IPv4" else self.ipv6


NODE = Host("node", "node", "192.0.2.1", "2001:db8:a::1")
POD_1 = Host("pod-1", "pod-1", "10.42.0.1", "fd42::1")
POD_2 = Host("pod-2", "pod-2", "10.42.0.2", "fd42::2")
CLIENT_POD = Host("client-pod", "client", "10.42.0.3", "fd42::3")
REMOTE_1 = Host("remote-1", "remote", "10.42.1.1", "fd42:0:0:1::1")
REMOTE_2 = Host("remote-2", "remote", "10.42.1.2", "fd42:0:0:1::2")
REMOTE_CLIENT = Host("remote-client", "remote", "10.42.1.3", "fd42:0:0:1::3")
OUTSIDE = Host("outside", "outside", "192.0.2.9", "2001:db8:a::9")
GATEWAY = Host("gateway", "gateway", "203.0.113.9", "2001:db8:b::9")
#: Addresses for load balancers and external IPs, which the gateway has too.
VIRTUAL = [Host("gateway", "gateway", f"198.51.100.{last}", f"2001:db8:c::{last}") for last in (1, 2)]
#: A load balancer's address that is assigned to the node.
ASSIGNED = Host("node", "node", "198.51.100.3", "2001:db8:c::3")

#: Each host, the node's link to it, and the node's addresses on that link.
LINKS = [
    ([POD_1], "pod-1", "10.42.0.254", "fd42::fe"),
    ([POD_2], "pod-2", "10.42.0.254", "fd42::fe"),
    ([CLIENT_POD], "client", "10.42.0.254", "fd42::fe"),
    ([REMOTE_1, REMOTE_2, REMOTE_CLIENT], "remote", "10.42.1.254", "fd42:0:0:1::fe"),
    ([OUTSIDE], "outside", NODE.ipv4, NODE.ipv6),
    ([GATEWAY, *VIRTUAL], "gateway", "203.0.113.1", "2001:db8:b::1"),
]
BRIDGED = ["pod-1", "pod-2", "client"]

#: Without limits on ICMP errors and waits for duplicate addresses, nothing but the rules decides what a client sees.
SYSCTLS: dict[str, object] = {"ipv4/icmp_ratemask": 0, "ipv6/icmp/ratelimit": 0, "ipv6/icmp/ratemask": "", "ipv6/conf/default/accept_dad": 0}
NODE_SYSCTLS: dict[str, object] = {"ipv4/ip_forward": 1, "ipv6/conf/all/forwarding": 1}
NODE_SYSCTLS |= {"bridge/bridge-nf-call-iptables": 1, "bridge/bridge-nf-call-ip6tables": 1}


def family_of(address: str) -> str:
    return "IPv6" if ":" in address else "IPv4"


class Site:
    def __init__(self, name: str, number: int) -> None:
        """`number` distinguishes the sites' links to the namespace of the API server."""
        self.name = name
        self._home = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self._namespaces: dict[str, int] = {}
        for namespace in ["node", *(link for _, link, _, _ in LINKS)]:
            subprocess.run(["ip", "netns", "add", f"{name}-{namespace}"], check=True)
            self._namespaces[namespace] = os.open(f"/run/netns/{name}-{namespace}", os.O_RDONLY)
            self._set_sysctls(namespace, SYSCTLS | (NODE_SYSCTLS if namespace == "node" else {}))
        self._connect_hosts()
        self._connect_api(number)

    def _connect_hosts(self) -> None:
        commands = ["link set lo up", "link add pods up type bridge mcast_snooping 0"]
        commands += [f"address add {address} dev lo" for address in (ASSIGNED.ipv4, ASSIGNED.ipv6)]
        for _, link, ipv4, ipv6 in LINKS:
            commands.append(f"link add {link} up type veth peer eth0 netns {self.name}-{link}")
            if link in BRIDGED:
                commands += [f"link set {link} master pods", f"link set {link} type bridge_slave hairpin on"]
            device = "pods" if link in BRIDGED else link
            commands += [f"address replace {ipv4}/24 dev {device}", f"address replace {ipv6}/64 dev {device}"]
        commands += [f"route add default via {address}" for address in (GATEWAY.ipv4, GATEWAY.ipv6)]
        self.run("node", "ip -batch -", "\n".join(commands))
        for hosts, link, ipv4, ipv6 in LINKS:
            commands = ["link set lo up", "link set eth0 up"]
            for host in hosts:
                commands += [f"address add {host.ipv4}/24 dev eth0", f"address add {host.ipv6}/64 dev eth0"]
            commands += [f"route add default via {address}" for address in (ipv4, ipv6)]
            self.run(link, "ip -batch -", "\n".join(commands))

    def _connect_api(self, number: int) -> None:
        commands = f"link add {self.name} up type veth peer api netns {self.name}-node\n"
        commands += f"address add 172.31.{number}.1/24 dev {self.name}"
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        commands = f"link set api up\naddress add 172.31.{number}.2/24 dev api\nroute add 172.30.0.0/24 via 172.31.{number}.1"
        self.run("node", "ip -batch -", commands)

    def _enter(self, descriptor: int) -> None:
        if LIBC.setns(descriptor, CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "failed to enter a network namespace")

    def _set_sysctls(self, namespace: str, values: dict[str, object]) -> None:
        self._enter(self._namespaces[namespace])
        try:
            for name, value in values.items():
                with open(f"/proc/sys/net/{name}", "w") as file:
                    file.write(f"{value}\n")
        finally:
            self._enter(self._home)

    def command(self, namespace: str) -> list[str]:
        """The start of a command line that runs in a namespace."""
        return ["nsenter", f"--net=/run/netns/{self.name}-{namespace}"]

    def run(self, namespace: str, line: str, standard_input: str = "") -> None:
        command = [*self.command(namespace), *line.split()]
        result = subprocess.run(command, input=standard_input, text=True, capture_output=True, check=False)
        if result.returncode != 0:
            raise OSError(f"{line} failed in {self.name}-{namespace}: {result.stderr}")

    def open_socket(self, host: Host, family: str, protocol: str) -> socket.socket:
        """A non-blocking socket in the host's namespace."""
        self._enter(self._namespaces[host.namespace])
        try:
            kind = socket.SOCK_STREAM if protocol == "TCP" else socket.SOCK_DGRAM
            opened = socket.socket(socket.AF_INET if family == "IPv4" else socket.AF_INET6, kind)
        finally:
            self._enter(self._home)
        opened.setblocking(False)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return opened
