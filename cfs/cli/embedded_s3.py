"""The S3 gateway embedded in the mount daemon that `cfs up` starts.

The daemon listens on the port, but imports the gateway only at the first connection. The gateway
uses a second client, because the first client's leases cover the kernel's caches. The listen
address is in a separate file in the client's directory, which older releases ignore.

    STATE/client/s3           HOST:PORT
    STATE/admin/s3-key.json   the address, the access key and its secret (0600)
"""

from __future__ import annotations

import importlib
import json
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
import trio

from cfs.core.errors import CfsError, cause_of
from cfs.fs.node.address import is_free

if TYPE_CHECKING:
    from cfs.fs.node.client_node import ClientNode

_LOG = structlog.get_logger()
ADDRESS = "s3"
KEY = "s3-key.json"
BACKLOG = 128
BIND_RETRY_S = 0.5
"""Delay between attempts to bind a port that the previous daemon still holds."""


def prepare(state: Path, host: str, port: int) -> None:
    """Configure the cluster's mount daemon to serve S3 from its next start."""
    file = state / "client" / ADDRESS
    if not file.exists():
        file.write_text(f"{host}:{port}\n")


def connection_hint(state: Path) -> str:
    """Return a line with the S3 address and credentials, or "" if no mount is listening."""
    address = _address(state / "client")
    if address is None or is_free(address):
        return ""
    file = state / "admin" / KEY
    with suppress(CfsError, OSError):
        if not file.exists():
            from cfs.cli.commands.s3 import new_key  # noqa: PLC0415 - the first time only

            fresh = new_key(state / "admin")
            credentials = {
                "address": f"http://{address[0]}:{address[1]}",
                "access": fresh.access,
                "secret": fresh.secret,
            }
            with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT, 0o600), "w") as sink:
                json.dump(credentials, sink)
        key = json.loads(file.read_text())
        return f"s3:    {key['address']}  access key {key['access']}  secret key {key['secret']}\n"
    return ""


def _address(directory: Path) -> tuple[str, int] | None:
    try:
        host, _, port = (directory / ADDRESS).read_text().strip().rpartition(":")
        return host, int(port)
    except (OSError, ValueError):
        return None


class EmbeddedGateway:
    """An S3 gateway that runs inside a mount daemon."""

    def __init__(self, node: ClientNode, directory: Path) -> None:
        self._node = node
        self._address = _address(directory)
        self._stopped = trio.Event()
        self._ended: trio.Event | None = None
        """Event set when the embedded S3 gateway ends; None if it was never started."""

    async def run(self) -> None:
        """Listen if an S3 address is configured, and start the gateway at the first connection."""
        self._ended = trio.Event()
        try:
            if self._address is not None:
                await self._serve(self._address)
        finally:
            self._ended.set()

    async def stop(self) -> None:
        """Stop the mount daemon's S3 gateway while the daemon can still flush dirty data."""
        self._stopped.set()
        if self._ended is not None:
            await self._ended.wait()

    async def _serve(self, address: tuple[str, int]) -> None:
        sock = await self._listen(address)
        if sock is None:
            return
        with sock:
            if not await self._wait_for_connection(sock):
                return
            serving = await trio.to_thread.run_sync(
                importlib.import_module, "cfs.fs.node.gateway_node"
            )
            try:
                await serving.serve_embedded(self._node, sock, self._stopped)
            except* CfsError as group:
                _LOG.error("s3_not_served", error=str(cause_of(group)))

    async def _listen(self, address: tuple[str, int]) -> socket.socket | None:
        """Return a listening socket once the port is free, or None if stopped first."""
        while not self._stopped.is_set():
            sock = socket.socket()
            try:
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                sock.bind(address)
                sock.listen(BACKLOG)
            except OSError:
                sock.close()
                with trio.move_on_after(BIND_RETRY_S):
                    await self._stopped.wait()
            else:
                return sock
        return None

    async def _wait_for_connection(self, sock: socket.socket) -> bool:
        """Wait for the first connection; return False if stopped first."""
        connected = False

        async def end() -> None:
            await self._stopped.wait()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(end)
            await trio.lowlevel.wait_readable(sock)
            connected = True
            nursery.cancel_scope.cancel()
        return connected
