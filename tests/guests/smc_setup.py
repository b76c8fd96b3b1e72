"""Gives a guest an SMC enterprise id, as `smcr ueid add CFS` does. Debian 12 has no smc-tools."""

import socket
import struct

_NETLINK_GENERIC = _CONTROLLER = 16
_GET_FAMILY, _FAMILY_NAME = 3, 2
_ADD_UEID, _UEID = 10, 1
_REQUEST, _ACK = 1, 4


def _call(family, command, attribute, text, flags):
    value = text.encode() + b"\0"
    body = struct.pack("BBxxHH", command, 1, 4 + len(value), attribute) + value
    body += bytes(-len(body) % 4)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_GENERIC) as link:
        link.send(struct.pack("IHH8x", 16 + len(body), family, flags) + body)
        return link.recv(8192)


if __name__ == "__main__":
    reply = _call(_CONTROLLER, _GET_FAMILY, _FAMILY_NAME, "SMC_GEN_NETLINK", _REQUEST)
    (smc,) = struct.unpack_from("H", reply, reply.index(struct.pack("HH", 6, 1), 20) + 4)
    reply = _call(smc, _ADD_UEID, _UEID, "CFS".ljust(32), _REQUEST | _ACK)
    assert struct.unpack_from("i", reply, 16) == (0,), reply
