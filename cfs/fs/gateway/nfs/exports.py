"""Applies the export table to every call: what its client may reach, and as which user.

Of several exports of one directory, the one with the narrowest matching network applies. An export
is the directory that is at its path now; the handles below an earlier one are stale.
"""

from __future__ import annotations

import errno
import stat
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from msgspec.structs import replace

from cfs.core.api.gateways import Export, Exports
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.client.files import Files
from cfs.fs.client.numbers import SNAPSHOT_BIT, identity
from cfs.fs.client.trash import is_trash
from cfs.fs.gateway.nfs import handles
from cfs.fs.gateway.nfs.groups import Groups
from cfs.fs.gateway.read_only import refuse_change
from cfs.fs.gateway.served_paths import ServedPaths
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.fs.gateway.squashing import ANONYMOUS, NOBODY, squashed
from cfs.net.oncrpc.message import Call, Origin

CLIENTS_CACHED_MAX = 4096
_NO_ID = 0xFFFF_FFFF


@dataclass(slots=True)
class Target:
    """The inode that a call names, with the export and credentials that apply to it."""

    attr: Attr
    export: Export
    fsid: int
    caller: Caller

    def require_directory(self) -> None:
        """Raise ENOTDIR unless the inode that an NFS call names is a directory."""
        if not stat.S_ISDIR(self.attr.mode):
            raise FsError(errno.ENOTDIR)

    def require_data(self, *any_of: int) -> None:
        """Check access to a regular file's data. Raises EISDIR, EINVAL, EACCES.

        NFS has no open, and a descriptor must outlive a chmod. So the owner always has access, and
        clients ask with ACCESS when they open a file (RFC 1813, section 4.4).
        """
        attr, caller = self.attr, self.caller
        if not stat.S_ISREG(attr.mode):
            raise FsError(errno.EISDIR if stat.S_ISDIR(attr.mode) else errno.EINVAL)
        if caller.uid != attr.uid and not any(access.permits(attr, caller, w) for w in any_of):
            raise FsError(errno.EACCES)


class ExportTable:
    """A gateway's copy of the NFS export table."""

    def __init__(self, files: Files, volumes: ServedVolumes) -> None:
        self._files = files
        self._groups = Groups()
        self.paths = ServedPaths(files, volumes, "nfs_export_path_not_a_directory")
        self._stored = self._table = Exports()
        self._widest_first: list[tuple[IPv4Network | IPv6Network, Export]] = []
        self._fsids: dict[int, int] = {}
        self._by_client: dict[str, dict[int, Export]] = {}

    async def follow(self, table: Exports, limit_s: float) -> None:
        """Apply the cluster's export table at once, then check its paths for up to `limit_s`."""
        self._stored = table
        self.paths.assign((export.path, export.volume) for export in table.exports)
        self._resolve()
        await self.paths.refresh(limit_s)
        self._resolve()

    async def current(self, address: str, path: str) -> Export:
        """Check a path now, and return its export to a client. Raises ENOENT."""
        await self.paths.check(path)
        self._resolve()
        export = self.by_path(address).get(path)
        if export is None or not export.ino:
            raise FsError(errno.ENOENT)
        return export

    def by_path(self, address: str) -> dict[str, Export]:
        """Return the exports that apply to a client, including those without a directory."""
        client = ip_address(address)
        return {e.path: e for network, e in self._widest_first if client in network}

    def _resolve(self) -> None:
        """Set each export's inode to the one last seen at its path, or 0."""
        found = {path: inodes[-1] if inodes else 0 for path, inodes in self.paths.inodes.items()}
        exports = tuple(
            replace(e, ino=found.get(e.path, e.ino))
            for e in self._stored.exports
            if e.volume == self.paths.volumes[e.path]
        )
        table = replace(self._stored, exports=exports)
        if table == self._table:
            return
        self._table, self._by_client = table, {}
        self._widest_first = [(ip_network(export.network), export) for export in table.exports]
        self._widest_first.sort(key=lambda pair: pair[0].prefixlen)
        self._fsids = {e.ino: handles.file_system_id(table.key_of(e), e.ino) for e in table.exports}

    def of_client(self, address: str) -> dict[int, Export]:
        """Return the exports that apply to a client, by directory."""
        exports = self._by_client.get(address)
        if exports is None:
            if len(self._by_client) >= CLIENTS_CACHED_MAX:
                self._by_client.clear()
            client = ip_address(address)
            exports = {e.ino: e for network, e in self._widest_first if client in network}
            self._by_client[address] = exports
        return exports

    def handle(self, export: Export, attr: Attr) -> bytes:
        """Return the handle of an inode that was reached by name within an export."""
        return handles.encode(self._table.key_of(export), export.ino, attr)

    def verify(self, data: bytes) -> handles.Handle:
        """Decode a handle that some gateway has issued. Raises EBADF, ESTALE."""
        return self._decode(data)[0]

    def _decode(self, data: bytes) -> tuple[handles.Handle, bytes]:
        """Return a handle and the key that has signed it."""
        if key := self._table.volumes_key:
            with suppress(FsError):
                return handles.decode(key, data), key
        return handles.decode(self._table.handle_key, data), self._table.handle_key

    def admit(self, origin: Origin, data: bytes) -> tuple[handles.Handle, Export]:
        """Check that a client may use a handle. Raises EBADF, ESTALE, EACCES."""
        handle, key = self._decode(data)
        export = self.of_client(origin.address).get(handle.root)
        if export is None or not accepts_port(export, origin):
            raise FsError(errno.EACCES if handle.root in self._fsids else errno.ESTALE)
        if key != self._table.key_of(export):
            raise FsError(errno.ESTALE)
        return handle, export

    async def target(self, call: Call, *, changes: bool = False) -> Target:
        """Read the next argument as a file handle, and resolve it.

        Raises EAGAIN if many calls wait for the volume's limits; they would use up the server's.
        """
        data = call.arguments.opaque(handles.WIRE_BYTES_MAX)
        return await self.resolve(call, data, changes=changes, patient=False)

    async def resolve(
        self, call: Call, data: bytes, *, changes: bool = False, patient: bool = True
    ) -> Target:
        """Resolve an NFS file handle to its inode, export and the caller's credentials.

        Raises as `admit`, and EROFS if `changes` is set and the export is read-only.
        """
        handle, export = self.admit(call.origin, data)
        if changes and self.is_read_only(export):
            refuse_change()
        fsid, caller = self._fsids[export.ino], await self.caller(call, export)
        if export.volume:
            if not patient and self._files.client.volume_rates.is_congested(export.volume):
                raise FsError(errno.EAGAIN)
            await self._files.client.volume_rates.operation(export.volume)
        try:
            attr = self._files.try_getattr(handle.ino) or await self._fetch(handle.ino)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            raise FsError(errno.ESTALE) from None
        if not attr.nlink or handles.generation_of(attr) != handle.generation:
            raise FsError(errno.ESTALE)
        # Members of the default volume have its key, and can sign a handle for any inode.
        if attr.volume != export.volume or is_trash(handle.ino):
            raise FsError(errno.ESTALE)
        return Target(attr, export, fsid, caller)

    async def _fetch(self, ino: int) -> Attr:
        """Fetch the attributes for a handle, whose shard a failover or restore may have lost."""
        client, (shard, _) = self._files.client, identity(ino)
        if ino < SNAPSHOT_BIT and not await client.router.has_shard(shard, client.deadline()):
            raise FsError(errno.ESTALE)
        return await self._files.getattr(ino)

    def is_read_only(self, export: Export) -> bool:
        """Return whether changes are refused, as they are on all exports of a secondary site."""
        return export.read_only or self._files.client.router.is_secondary()

    async def caller(self, call: Call, export: Export) -> Caller:
        """Return the credentials that a call runs with."""
        caller = call.caller
        if caller is None or caller.uid == _NO_ID:
            return ANONYMOUS
        if caller.gid == _NO_ID:
            caller = Caller(caller.uid, NOBODY, caller.groups)
        return squashed(await self._groups.complete(caller), export.squash)


def accepts_port(export: Export, origin: Origin) -> bool:
    """Return whether an export accepts calls from a client's port."""
    return origin.privileged or export.insecure_ports
