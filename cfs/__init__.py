"""CFS, a distributed POSIX file system. Programs start with `cfs.connect` (`docs/python.md`).

Imports point only in the direction `cli -> fs -> net -> core`.

core   state machines and formats, without I/O or clocks
net    frames, RPC, TLS and HTTP
fs     the server roles, the client, the gateways, process assembly and the Python API
cli    the `cfs` command
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cfs.fs.api import (
        AsyncClient,
        AsyncFile,
        Client,
        DirEntry,
        Snapshot,
        connect,
        connect_async,
    )

__all__ = ["AsyncClient", "AsyncFile", "Client", "DirEntry", "Snapshot", "connect", "connect_async"]


def __getattr__(name: str) -> object:
    """Import the Python API on first use, so that short commands do not pay for it."""
    if name not in __all__:
        raise AttributeError(f"module 'cfs' has no attribute {name!r}")
    return getattr(importlib.import_module("cfs.fs.api"), name)
