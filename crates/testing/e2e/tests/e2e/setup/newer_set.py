"""Creates the set `blocked` in the table `inet other`, with the user data that nft 1.1.2 and later give it."""

import socket
import struct

NETLINK_NETFILTER = 12
BATCH_BEGIN, BATCH_END, NEW_SET = 16, 17, 0xA09


def message(kind, flags, body):
    return struct.pack("IHHII", 16 + len(body), kind, flags, 0, 0) + body


def attribute(kind, data):
    return struct.pack("HH", 4 + len(data), kind) + data + bytes(-len(data) % 4)


number = struct.Struct(">I").pack
user_data = bytes.fromhex("00040200000003080004040000000100")
fields = {1: b"other\0", 2: b"blocked\0", 4: number(7), 5: number(4), 10: number(1), 13: user_data}
new_set = message(NEW_SET, 0x405, bytes([1, 0, 0, 0]) + b"".join(attribute(*field) for field in fields.items()))

batch = bytes([0, 0, 0, 10])
netfilter = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
netfilter.send(message(BATCH_BEGIN, 1, batch) + new_set + message(BATCH_END, 1, batch))
assert netfilter.recv(4096)[16:20] == bytes(4)
