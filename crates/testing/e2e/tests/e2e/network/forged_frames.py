"""Runs in a pod's network namespace, and sends frames that claim others' addresses to a second pod. Two honest datagrams follow.

Arguments: the IPv4, IPv6 and MAC address of this pod, of the receiver, and of a third pod.
"""

import socket
import struct
import sys
from ipaddress import ip_address
from typing import NamedTuple

PORT = 9


class Pod(NamedTuple):
    ipv4: bytes
    ipv6: bytes
    mac: bytes


def parse_pod(words: list[str]) -> Pod:
    return Pod(ip_address(words[0]).packed, ip_address(words[1]).packed, bytes.fromhex(words[2].replace(":", "")))


def checksum(data: bytes) -> bytes:
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    return struct.pack("!H", 0xFFFF - total % 0xFFFF)


def datagram(source_port: int) -> bytes:
    return struct.pack("!4H", source_port, PORT, 8, 0)


def ipv4(source: bytes, source_port: int) -> bytes:
    start = struct.pack("!BBHIBB", 0x45, 0, 28, 0, 64, socket.IPPROTO_UDP)
    addresses = source + receiver.ipv4
    return b"\x08\x00" + start + checksum(start + addresses) + addresses + datagram(source_port)


def ipv6(source: bytes, protocol: int, payload: bytes) -> bytes:
    return b"\x86\xdd" + struct.pack("!IHBB", 6 << 28, len(payload), protocol, 255) + source + receiver.ipv6 + payload


def neighbour_advert(target: bytes) -> bytes:
    body = b"\x20\0\0\0" + target + b"\x02\x01" + own.mac
    covered = own.ipv6 + receiver.ipv6 + struct.pack("!II", len(body) + 4, socket.IPPROTO_ICMPV6) + b"\x88\0" + body
    return ipv6(own.ipv6, socket.IPPROTO_ICMPV6, b"\x88\0" + checksum(covered) + body)


def arp_request(sender: bytes) -> bytes:
    return bytes.fromhex("0806 0001 0800 06 04 0001") + own.mac + sender + bytes(6) + receiver.ipv4


own, receiver, third = (parse_pod(sys.argv[first : first + 3]) for first in (1, 4, 7))
udp = socket.IPPROTO_UDP
# The source port tells the receiver which datagram it has got.
frames = [
    own.mac + ipv4(third.ipv4, 1),
    own.mac + ipv6(third.ipv6, udp, datagram(2)),
    own.mac + ipv4(ip_address("172.30.0.2").packed, 3),
    own.mac + ipv6(ip_address("fd00:42:0:9::2").packed, udp, datagram(4)),
    own.mac + bytes.fromhex("8100 0000 8100 0000") + ipv4(third.ipv4, 5),
    third.mac + ipv4(own.ipv4, 6),
    own.mac + arp_request(third.ipv4),
    own.mac + neighbour_advert(third.ipv6),
    own.mac + ipv4(own.ipv4, 104),
    own.mac + ipv6(own.ipv6, udp, datagram(106)),
]
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
    link.bind(("eth0", 0))
    for frame in frames:
        link.send(receiver.mac + frame)
