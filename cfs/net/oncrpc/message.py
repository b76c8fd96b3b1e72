"""The headers of RPC calls and replies, and AUTH_SYS credentials."""

from __future__ import annotations

import enum
import functools
import struct
from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple

from cfs.core.api.attr import Caller
from cfs.core.errors import Refused
from cfs.net.oncrpc.xdr import Decoder, XdrError, opaque, u32

RPC_VERSION = 2
AUTH_NONE, AUTH_SYS = 0, 1
GROUPS_MAX = 16
AUTH_BYTES_MAX = 400
FINGERPRINT_BYTES = 2048
"""How much of a call's arguments identifies it: all handles and names, but not all file data."""
_CALL, _REPLY = 0, 1
_DENIED, _RPC_MISMATCH, _AUTH_ERROR, _AUTH_BADCRED = 1, 0, 1, 1
_NO_AUTH = bytes(8)
_WORDS = struct.Struct(">6I")


class Accepted(enum.IntEnum):
    """The status of a call that passed authentication."""

    SUCCESS = 0
    PROG_UNAVAIL = 1
    PROG_MISMATCH = 2
    PROC_UNAVAIL = 3
    GARBAGE_ARGS = 4
    SYSTEM_ERR = 5


class Origin(NamedTuple):
    """The client's address and port, and the local address that it called."""

    address: str
    port: int
    local: str
    tcp: bool

    @property
    def privileged(self) -> bool:
        """Whether only root can bind the client's port."""
        return self.port < 1024


@dataclass(slots=True)
class Call:
    """A call whose arguments have not been decoded yet."""

    origin: Origin
    xid: int
    program: int
    version: int
    procedure: int
    caller: Caller | None
    """The identity that the client claims; None for AUTH_NONE."""
    arguments: Decoder
    raw: memoryview
    """The XDR-encoded arguments of the RPC call."""

    def fingerprint(self, *, with_xid: bool = True) -> bytes:
        """Return 16 bytes that only retransmissions share, on any connection to any server."""
        uid = -1 if self.caller is None else self.caller.uid
        xid = self.xid if with_xid else -1
        head = f"{self.origin.address} {xid} {self.program} {self.procedure} {uid} {len(self.raw)} "
        return blake2b(head.encode() + self.raw[:FINGERPRINT_BYTES], digest_size=16).digest()


def decode_call(data: bytes | bytearray, origin: Origin) -> Call | bytes:
    """Return the call in a message, or the reply that rejects it. Raises XdrError."""
    decoder = Decoder(data)
    xid, kind, rpc_version, program, version, procedure = decoder.numbers(_WORDS)
    if kind != _CALL:
        raise XdrError("the message is not a call")
    if rpc_version != RPC_VERSION:
        return _WORDS.pack(xid, _REPLY, _DENIED, _RPC_MISMATCH, RPC_VERSION, RPC_VERSION)
    flavour, credential = decoder.u32(), decoder.opaque(AUTH_BYTES_MAX)
    decoder.u32()
    decoder.view(AUTH_BYTES_MAX)
    caller = _decode_credential(credential) if flavour == AUTH_SYS else None
    if caller is None and flavour != AUTH_NONE:
        return struct.pack(">5I", xid, _REPLY, _DENIED, _AUTH_ERROR, _AUTH_BADCRED)
    return Call(origin, xid, program, version, procedure, caller, decoder, decoder.rest())


def reply_header(xid: int, status: Accepted = Accepted.SUCCESS) -> bytes:
    """Encode the part of a reply that precedes the results."""
    return _WORDS.pack(xid, _REPLY, 0, AUTH_NONE, 0, status)


def encode_call(xid: int, program: int, version: int, procedure: int, arguments: bytes) -> bytes:
    """Encode a call with root's credentials."""
    credential = u32(AUTH_SYS) + opaque(u32(0) + opaque(b"cfs") + bytes(12))
    head = _WORDS.pack(xid, _CALL, RPC_VERSION, program, version, procedure)
    return head + credential + _NO_AUTH + arguments


def decode_reply(data: bytes | bytearray, xid: int) -> Decoder:
    """Return the results in a reply. Raises XdrError, or Refused if the call was not executed."""
    decoder = Decoder(data)
    if (decoder.u32(), decoder.u32()) != (xid, _REPLY):
        raise XdrError("the message is not the reply to this call")
    if decoder.u32() == _DENIED:
        raise Refused("the RPC server denied the call")
    decoder.u32()
    decoder.view(AUTH_BYTES_MAX)
    if status := decoder.up_to(max(Accepted)):
        raise Refused(f"the RPC server replied {Accepted(status).name}")
    return decoder


@functools.lru_cache(maxsize=1024)
def _decode_credential(credential: bytes) -> Caller | None:
    decoder = Decoder(credential)
    try:
        decoder.u32()  # an arbitrary stamp
        decoder.view(255)  # the client's host name
        uid, gid = decoder.u32(), decoder.u32()
        return Caller(uid, gid, tuple(decoder.u32() for _ in range(decoder.up_to(GROUPS_MAX))))
    except XdrError:
        return None
