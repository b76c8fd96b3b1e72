"""Drops the capabilities that the gateway's unit grants for service addresses."""

from __future__ import annotations

import ctypes
import os

_ABI_64_BIT = 0x2008_0522
_NET_ADMIN, _NET_RAW = 1 << 12, 1 << 13


def drop_network_capabilities() -> None:
    """Drop CAP_NET_ADMIN and CAP_NET_RAW permanently. Call this before any thread starts.

    Root keeps them, because it could regain them anyway. Raises OSError.
    """
    if os.geteuid() == 0:
        return
    libc = ctypes.CDLL(None, use_errno=True)
    header, sets = (ctypes.c_uint32 * 2)(_ABI_64_BIT, 0), (ctypes.c_uint32 * 6)()
    if libc.capget(header, sets) == 0:
        for index in range(3):  # the low words of the effective, permitted and inheritable sets
            sets[index] &= ~(_NET_ADMIN | _NET_RAW)
        if libc.capset(header, sets) == 0:
            return
    raise OSError(ctypes.get_errno(), "the network capabilities cannot be dropped")
