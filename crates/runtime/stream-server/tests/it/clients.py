"""Clients of the streaming server. Usage: clients.py KUBECTL ADDRESS SCENARIO [POD]"""

import base64
import json
import os
import socket
import struct
import subprocess
import sys
import termios
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import websocket

ADDRESS = sys.argv[2]
KUBECTL = [sys.argv[1], f"--server=http://{ADDRESS}", "--kubeconfig=/dev/null"]
PAYLOAD = os.urandom(3 << 20)


def check_kubectl_commands(pod: str) -> None:
    def run(*arguments: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run([*KUBECTL, *arguments], input=PAYLOAD, capture_output=True, check=False)

    done = run("exec", "-i", pod, "--", "cat")
    assert done.returncode == 3 and done.stdout == PAYLOAD and done.stderr.startswith(b"end\n"), done.stderr
    done = run("attach", "-iq", pod)
    assert done.returncode == 0 and done.stdout == PAYLOAD, done.stderr
    # This one exits without reading its input.
    done = run("exec", "-i", pod, "--", "absent")
    assert b"error executing command in container: absent is not installed" in done.stderr, done.stderr
    screen, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (24, 99))
    assert subprocess.call([*KUBECTL, "exec", "-it", pod, "--", "cat"], stdin=terminal, stdout=terminal) == 3
    assert b"99x24" in os.read(screen, 99)


def check_kubectl_forwarding(pod: str) -> None:
    server = socket.create_server(("127.0.0.1", 0))
    command = [*KUBECTL, "port-forward", "--address=127.0.0.1", pod, f":{server.getsockname()[1]}"]
    kubectl = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def echo_after_end() -> None:
        with server.accept()[0] as connection:
            connection.sendall(connection.makefile("rb").read())

    def exchange(request: bytes) -> bytes:
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(request)
            connection.shutdown(socket.SHUT_WR)
            return connection.makefile("rb").read()

    try:
        assert kubectl.stdout
        port = int(kubectl.stdout.readline().split(":")[1].split()[0])
        with socket.create_connection(("127.0.0.1", port)) as client:
            with server.accept()[0] as connection:
                connection.sendall(b"!")
                assert client.recv(1) == b"!"
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            assert client.recv(1) == b"", "a reset ends this connection, and no other"

        requests = [PAYLOAD, b"", PAYLOAD[::-1], b"short"]
        with ThreadPoolExecutor(8) as pool:
            for _ in requests:
                pool.submit(echo_after_end)
            assert list(pool.map(exchange, requests)) == requests
        server.shutdown(socket.SHUT_RDWR)
        assert exchange(b"") == b""
        assert "Connection refused" in kubectl.communicate(timeout=30)[0]
    finally:
        kubectl.kill()


class Channels:
    def __init__(self, target: str, protocol: str = "v4.channel.k8s.io") -> None:
        self.is_base64 = "base64" in protocol
        self.socket = websocket.create_connection(f"ws://{ADDRESS}/websocket/{target}", subprotocols=protocol.split())

    def send(self, channel: int, data: bytes) -> None:
        if self.is_base64:
            self.socket.send(str(channel) + base64.b64encode(data).decode())
        else:
            self.socket.send_binary(bytes([channel]) + data)

    def read_all(self) -> dict[int, bytes]:
        received: dict[int, bytes] = defaultdict(bytes)
        while message := self.socket.recv():
            assert isinstance(message, str) == self.is_base64
            if isinstance(message, str):
                received[int(message[0])] += base64.b64decode(message[1:])
            else:
                received[message[0]] += message[1:]
        return received


def check_command_channels(protocol: str) -> None:
    client = Channels("exec?command=cat&stdin&stdout&tty", protocol)
    assert client.socket.recv() in (b"\x01", "1")
    client.socket.ping("there?")
    assert client.socket.recv_data(control_frame=True)[1] == b"there?"
    client.send(0, PAYLOAD[:50_000])
    client.send(4, b'{"width": null}{"width": 80,')
    client.send(4, b'"Height": 24}\n')
    received = client.read_all()
    assert received[1] == PAYLOAD[:50_000] + b"80x24"
    if protocol.startswith("v"):
        assert json.loads(received[3])["details"]["causes"] == [{"reason": "ExitCode", "message": "3"}]
    else:
        assert received[3].endswith(b"exit code 3")


def check_forwarding_channels(protocol: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = server.getsockname()[1]
        client = Channels(f"portforward?ports={closed.getsockname()[1]}&ports={port}", protocol)
        client.send(2, b"hello")
        with server.accept()[0] as connection:
            connection.sendall(connection.recv(5, socket.MSG_WAITALL).upper())
        received = client.read_all()
    assert b"Connection refused" in received[1]
    assert received[3] == port.to_bytes(2, "little")
    assert received[2] == received[3] + b"HELLO"


def check_refusal(target: str, protocol: str, status: int) -> None:
    try:
        Channels(target, protocol)
    except websocket.WebSocketBadStatusException as error:
        assert error.status_code == status, error
    else:
        raise AssertionError(f"{target} was upgraded")


def check_departures() -> None:
    def count_of_previous_command() -> int:
        return int(Channels("exec?command=count&stdout").read_all()[1])

    client = Channels("exec?command=cat&stdin")
    client.send(0, PAYLOAD)
    client.socket.close()
    assert count_of_previous_command() == len(PAYLOAD)
    client = Channels("exec?command=yes&stdout")
    # Without backpressure, the command would write far more than the sockets hold in this time.
    time.sleep(0.5)
    client.socket.shutdown()
    assert count_of_previous_command() < 100 << 20


def main() -> None:
    socket.setdefaulttimeout(30)
    os.environ["no_proxy"] = "*"
    match sys.argv[3:]:
        case ["kubectl", pod]:
            for feature in ("REMOTE_COMMAND", "PORT_FORWARD"):
                os.environ[f"KUBECTL_{feature}_WEBSOCKETS"] = json.dumps(pod == "websocket")
            check_kubectl_commands(pod)
            check_kubectl_forwarding(pod)
        case ["channels"]:
            for protocol in ("", "v4.channel.k8s.io", "v4.base64.channel.k8s.io"):
                check_command_channels(protocol)
                check_forwarding_channels(protocol)
            for protocol in ("channel.k8s.io", "base64.channel.k8s.io", "v9.channel.k8s.io v5.channel.k8s.io"):
                check_command_channels(protocol)
            check_refusal("attach?stdout", "v9.channel.k8s.io", 403)
            check_refusal("portforward", "v4.channel.k8s.io", 400)
        case ["departures"]:
            check_departures()
        case unknown:
            sys.exit(f"unknown scenario {unknown}")


main()
