"""The S3 gateway embedded in the mount daemon that `cfs up` starts.

The daemon listens on the port, but imports the gateway only at the first connection. The gateway
uses a second client, because the first client's leases cover the kernel's caches. The listen
address is in a separate file in the client's directory, which older releases ignore.

    STATE/client/s3   HOST:PORT
"""

from __future__ import annotations

import importlib
import socket
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from cfs.core.errors import CfsError, cause_of
from cfs.fs.disk.whole import write_whole
from cfs.fs.node.address import is_free
from cfs.fs.node.daemons import daemons_of
from cfs.net import listening
from cfs.net.log import LOG

if TYPE_CHECKING:
    from cfs.fs.node.client_node import ClientNode

ADDRESS = "s3"
BIND_RETRY_S = 0.5
"""Delay between attempts to bind a port that the previous daemon still holds."""
_LISTEN = "0A"


def prepare(state: Path, host: str, port: int) -> None:
    """Configure the cluster's mount daemon to serve S3 from its next start."""
    file = state / "client" / ADDRESS
    if not file.exists():
        write_whole(file, f"{host}:{port}\n".encode(), mode=0o644)


def url(state: Path) -> str:
    """Return the address at which the mount daemon serves S3, or "" if it is not listening."""
    address = _address(state / "client")
    if address is None or is_free(address) or not _is_ours(state / "client", address[1]):
        return ""
    return f"http://{address[0]}:{address[1]}"


def warnings(state: Path) -> list[str]:
    """Return a warning if another program keeps the mount daemon from serving S3."""
    address = _address(state / "client")
    if address is None or is_free(address) or _is_ours(state / "client", address[1]):
        return []
    return [
        (
            f"S3 is not served, because another program uses {address[0]}:{address[1]}: "
            "end that program, or choose an address with --s3"
        )
    ]


def _is_ours(client: Path, port: int) -> bool:
    """Return whether a daemon of a client listens on a port."""
    return any(_listens(daemon.pid, port) for daemon in daemons_of(client))


def _listens(pid: int, port: int) -> bool:
    """Return whether a process listens on a TCP port, or may do so; see proc_net(5)."""
    sockets = set()
    for table in Path("/proc/net").glob("tcp*"):
        for fields in map(str.split, table.read_text().splitlines()):
            if fields[1].endswith(f":{port:04X}") and fields[3] == _LISTEN:
                sockets.add(Path(f"socket:[{fields[9]}]"))
    try:
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # closed since the listing
                if entry.readlink() in sockets:
                    return True
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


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
                importlib.import_module, "cfs.fs.node.s3_service"
            )
            try:
                await serving.serve_embedded(self._node, sock, self._stopped)
            except* CfsError as group:
                LOG.error("s3_not_served", error=str(cause_of(group)))

    async def _listen(self, address: tuple[str, int]) -> socket.socket | None:
        """Return a listening socket once the port is free, or None if stopped first."""
        while not self._stopped.is_set():
            try:
                return listening.listen(listening.addresses_of(*address)[0])
            except OSError:
                with trio.move_on_after(BIND_RETRY_S):
                    await self._stopped.wait()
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
