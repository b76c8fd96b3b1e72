"""S3 beside the mount that `cfs up` makes: an address and a key, and no process of its own.

The mount's process listens, and reads what serving takes only when somebody comes. It opens a
second client of the file system for it: the first one's kernel caches under leases that are its
own. Where to listen stands in a file in the client's directory, which older software leaves alone.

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
TAKEN_S = 0.5
"""Until it is tried again to listen where the daemon before this one still does."""


def prepare(state: Path, host: str, port: int) -> None:
    """Have the mount of a cluster listen, from its next start on."""
    file = state / "client" / ADDRESS
    if not file.exists():
        file.write_text(f"{host}:{port}\n")


def told(state: Path) -> str:
    """Give the line that tells address and key; nothing where no mount listens."""
    address = _address(state / "client")
    if address is None or is_free(address):
        return ""
    file = state / "admin" / KEY
    with suppress(CfsError, OSError):
        if not file.exists():
            from cfs.cli.commands.s3 import new_key  # noqa: PLC0415 - the first time only

            fresh = new_key(state / "admin")
            made = {
                "address": f"http://{address[0]}:{address[1]}", "access": fresh.access,
                "secret": fresh.secret,
            }  # fmt: skip
            with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT, 0o600), "w") as sink:
                json.dump(made, sink)
        key = json.loads(file.read_text())
        return f"s3:    {key['address']}  access key {key['access']}  secret key {key['secret']}\n"
    return ""


def _address(directory: Path) -> tuple[str, int] | None:
    try:
        host, _, port = (directory / ADDRESS).read_text().strip().rpartition(":")
        return host, int(port)
    except (OSError, ValueError):
        return None


class Beside:
    """S3 in the process of a mount."""

    def __init__(self, node: ClientNode, directory: Path) -> None:
        self._node = node
        self._address = _address(directory)
        self._stopped = trio.Event()
        self._ended: trio.Event | None = None
        """None: `run` was never called."""

    async def run(self) -> None:
        """Listen if the client's directory says so, and serve from the first connection on."""
        self._ended = trio.Event()
        try:
            if self._address is not None:
                await self._serve(self._address)
        finally:
            self._ended.set()

    async def stop(self) -> None:
        """End it, while the process can still store something."""
        self._stopped.set()
        if self._ended is not None:
            await self._ended.wait()

    async def _serve(self, address: tuple[str, int]) -> None:
        sock = await self._listen(address)
        if sock is None:
            return
        with sock:
            if not await self._asked(sock):
                return
            serving = await trio.to_thread.run_sync(
                importlib.import_module, "cfs.fs.node.gateway_node"
            )
            try:
                await serving.serve_beside(self._node, sock, self._stopped)
            except* CfsError as group:
                _LOG.error("s3_not_served", error=str(cause_of(group)))

    async def _listen(self, address: tuple[str, int]) -> socket.socket | None:
        """Give a socket; None: the process ends. The daemon before this one may still listen."""
        while not self._stopped.is_set():
            sock = socket.socket()
            try:
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                sock.bind(address)
                sock.listen(BACKLOG)
            except OSError:
                sock.close()
                with trio.move_on_after(TAKEN_S):
                    await self._stopped.wait()
            else:
                return sock
        return None

    async def _asked(self, sock: socket.socket) -> bool:
        """Wait for somebody to connect; False: the process ends."""
        asked = False

        async def end() -> None:
            await self._stopped.wait()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(end)
            await trio.lowlevel.wait_readable(sock)
            asked = True
            nursery.cancel_scope.cancel()
        return asked
