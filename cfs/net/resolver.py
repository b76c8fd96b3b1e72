"""Resolves host names, and falls back to their last addresses when the name server is slow or dead.

Every connection asks the name server, so a changed address is used at once. A lookup outlives the
connection attempt that began it. The addresses are kept in a file, because a command lives for less
time than one lookup may take. An outdated address is harmless: TLS authenticates the peer.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from pathlib import Path
from typing import cast

import msgspec
import trio

Address = tuple[int, tuple[str, int]]
"""An address family and a socket address."""
_Known = dict[str, list[tuple[int, str, list[int]]]]
"""By host name, each address: its family, its text, and the flow and scope of IPv6."""

LOOKUP_S = 0.1
"""How long the name server may take if the name was resolved before."""
NAMES_MAX = 4096
THREADS = 16


class _Lookup:
    def __init__(self) -> None:
        self.began = trio.current_time()
        self.done = trio.Event()
        self.error = OSError("the lookup was interrupted")


class Resolver:
    """The host names of one process. Without `path`, their addresses are kept only in memory."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._known: _Known = {}
        self._lookups: dict[str, _Lookup] = {}
        self._limiter = trio.CapacityLimiter(THREADS)
        self._updating = threading.Lock()
        if path is not None:
            with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
                self._known = msgspec.json.decode(path.read_bytes(), type=_Known)

    async def resolve(self, host: str, port: int) -> list[Address]:
        """Return a host's addresses in order of preference. Raises OSError."""
        for family in (socket.AF_INET, socket.AF_INET6):
            with contextlib.suppress(OSError):
                socket.inet_pton(family, host)
                return [(family, (host, port))]
        lookup = self._lookups.get(host)
        if lookup is None:
            lookup = self._lookups[host] = _Lookup()
            trio.lowlevel.spawn_system_task(self._run, host, lookup)
        with trio.CancelScope() as waiting:
            if self._known.get(host):
                waiting.deadline = lookup.began + LOOKUP_S
            await lookup.done.wait()
        if not (known := self._known.get(host)):
            raise type(lookup.error)(*lookup.error.args)
        return [cast("Address", (kind, (text, port, *rest))) for kind, text, rest in known]

    async def wait_for_new_names(self) -> None:
        """Wait for the running lookups of names that have no address yet."""
        for host, lookup in list(self._lookups.items()):
            if host not in self._known:
                await lookup.done.wait()

    async def _run(self, host: str, lookup: _Lookup) -> None:
        try:
            await trio.to_thread.run_sync(
                self._look_up, host, abandon_on_cancel=True, limiter=self._limiter
            )
        except OSError as error:
            lookup.error = error
        except (ValueError, RuntimeError) as error:  # an invalid name, or no thread
            lookup.error = OSError(str(error))
        finally:
            del self._lookups[host]
            lookup.done.set()

    def _look_up(self, host: str) -> None:
        """Ask the name server and record its answer. Blocks."""
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = [(int(kind), str(at[0]), [*map(int, at[2:])]) for kind, *_, at in found]
        with self._updating:
            before = self._known.get(host, [])
            kept = self._known if before or len(self._known) < NAMES_MAX else {}
            self._known = kept | {host: addresses}
            if self._path is not None and sorted(before) != sorted(addresses):
                partial = self._path.with_name(f"{self._path.name}.{os.getpid()}")
                with contextlib.suppress(OSError):  # the directory may be read-only
                    partial.write_bytes(msgspec.json.encode(self._known))
                    partial.replace(self._path)
