"""Encodes queries, decodes responses, and plays the upstream name server."""

import socket
import socketserver
import struct
import threading
from dataclasses import dataclass

TYPES = {"A": 1, "NS": 2, "CNAME": 5, "SOA": 6, "PTR": 12, "MX": 15, "TXT": 16, "AAAA": 28, "SRV": 33, "OPT": 41}
TYPES |= {"HTTPS": 65, "ANY": 255, "TYPE999": 999}
TYPE_NAMES = {number: name for name, number in TYPES.items()}
CODES = {0: "NOERROR", 1: "FORMERR", 2: "SERVFAIL", 3: "NXDOMAIN", 4: "NOTIMP", 5: "REFUSED", 16: "BADVERS"}
HEADER_BYTES = 12
TIMEOUT_SECONDS = 60
DNSSEC_OK = 0x8000


@dataclass(frozen=True)
class Query:
    #: A backslash stands for a dot within a label.
    name: str
    type: str
    over_tcp: bool = False
    #: Zero for a query without EDNS.
    udp_payload: int = 0
    #: The version and flags of the OPT record.
    edns_bits: int = 0
    flags: int = 0x0100
    record_class: int = 1

    def encode(self) -> bytes:
        header = struct.pack("!6H", 7, self.flags, 1, 0, 0, bool(self.udp_payload))
        question = encode_name(self.name) + struct.pack("!HH", TYPES[self.type], self.record_class)
        option = struct.pack("!BHHIH", 0, TYPES["OPT"], self.udp_payload, self.edns_bits, 0)
        return header + question + (option if self.udp_payload else b"")


@dataclass(frozen=True, order=True)
class Record:
    owner: str
    type: str
    ttl: int
    data: str


@dataclass(frozen=True)
class Response:
    code: str
    flags: int
    size: int
    question: str
    #: `None` without EDNS.
    dnssec_ok: bool | None
    answers: list[Record]
    authority: list[Record]
    additional: list[Record]

    @property
    def is_truncated(self) -> bool:
        return bool(self.flags & 0x0200)


def encode_name(name: str) -> bytes:
    labels = [label.replace("\\", ".").encode("latin-1") for label in name.split(".") if label]
    return b"".join(bytes([len(label)]) + label for label in labels) + b"\0"


def decode_name(message: bytes, offset: int) -> tuple[str, int]:
    """The name, and the offset after it."""
    length = message[offset]
    if length == 0:
        return "", offset + 1
    if length >= 0xC0:
        return decode_name(message, int.from_bytes(message[offset : offset + 2]) & 0x3FFF)[0], offset + 2
    rest, end = decode_name(message, offset + 1 + length)
    return message[offset + 1 : offset + 1 + length].decode("latin-1").replace(".", "\\") + "." + rest, end


def decode_data(record_type: str, message: bytes, start: int, end: int) -> str:
    match record_type:
        case "A" | "AAAA":
            return socket.inet_ntop(socket.AF_INET if record_type == "A" else socket.AF_INET6, message[start:end])
        case "CNAME" | "NS" | "PTR":
            return decode_name(message, start)[0].lower()
        case "SRV":
            return f"{struct.unpack_from('!3H', message, start)} {decode_name(message, start + 6)[0].lower()}"
        case "SOA":
            server, offset = decode_name(message, start)
            mailbox, offset = decode_name(message, offset)
            # Without the serial, which is a time in CoreDNS.
            return f"{server} {mailbox} {struct.unpack_from('!4I', message, offset + 4)}".lower()
        case _:
            return repr(message[start:end])


def decode_response(message: bytes) -> Response:
    _, flags, questions, *counts = struct.unpack_from("!6H", message)
    question, offset = "", HEADER_BYTES
    if questions:
        question, offset = decode_name(message, offset)
        offset += 4
    code, dnssec_ok = flags & 0xF, None
    sections: list[list[Record]] = [[], [], []]
    for section, count in zip(sections, counts, strict=True):
        for _ in range(count):
            owner, offset = decode_name(message, offset)
            number, _, ttl, length = struct.unpack_from("!HHIH", message, offset)
            offset += 10 + length
            record_type = TYPE_NAMES[number]
            if record_type == "OPT":
                code, dnssec_ok = code | ttl >> 24 << 4, bool(ttl & DNSSEC_OK)
                continue
            # Skiff caches the upstream server's records, so their TTL of 300 s counts down from 30 s.
            if ttl <= 30 and (owner == "" or "example" in owner.lower().split(".")):
                ttl = 300
            section.append(Record(owner, record_type, ttl, decode_data(record_type, message, offset - length, offset)))
    return Response(CODES[code], flags, len(message), question, dnssec_ok, sections[0], sections[1], sections[2])


def exchange(server: tuple[str, int], query: Query) -> Response:
    encoded = query.encode()
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM if query.over_tcp else socket.SOCK_DGRAM) as client:
        client.settimeout(TIMEOUT_SECONDS)
        client.connect(server)
        if not query.over_tcp:
            client.send(encoded)
            return decode_response(client.recv(65535))
        client.sendall(len(encoded).to_bytes(2) + encoded)
        with client.makefile("rb") as stream:
            return decode_response(stream.read(int.from_bytes(stream.read(2))))


def upstream_response(query: bytes) -> bytes:
    """The first label selects the response. Other names do not exist."""
    name, end = decode_name(query, HEADER_BYTES)
    record_type = TYPE_NAMES.get(int.from_bytes(query[end : end + 2]))

    def record(owner: bytes, kind: str, data: bytes) -> bytes:
        return owner + struct.pack("!HHIH", TYPES[kind], 1, 300, len(data)) + data

    first_label = name.lower().split(".")[0]
    code = {"www": 0, "cdn": 0, "many": 0, "": 0, "broken": 2}.get(first_label, 3)
    owner, records = b"\xc0\x0c", []
    if first_label == "cdn":
        records.append(record(owner, "CNAME", encode_name("edge.example.net")))
        owner = encode_name("edge.example.net")
    if code == 0 and record_type == "A":
        # "many" ignores the size that the client accepts.
        records += [record(owner, "A", bytes([192, 0, 2, last])) for last in range(60 if first_label == "many" else 2)]
    header = query[:2] + struct.pack("!5H", 0x8080 | code | (query[2] & 1) << 8, 1, len(records), 0, query[11])
    # What follows the question is its OPT record, which is echoed.
    return header + query[HEADER_BYTES : end + 4] + b"".join(records) + query[end + 4 :]


class UpstreamOverUdp(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        self.wfile.write(upstream_response(self.rfile.read()))


class UpstreamOverTcp(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        while length := int.from_bytes(self.rfile.read(2)):
            response = upstream_response(self.rfile.read(length))
            self.wfile.write(len(response).to_bytes(2) + response)


def start_upstream(address: str) -> None:
    over_tcp = socketserver.ThreadingTCPServer((address, 53), UpstreamOverTcp)
    over_tcp.daemon_threads = True
    for server in [socketserver.UDPServer((address, 53), UpstreamOverUdp), over_tcp]:
        threading.Thread(target=server.serve_forever, daemon=True).start()
