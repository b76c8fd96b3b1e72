"""Administrative commands for NFS exports.

The table is one secret of the root group, wrapped under the master key: a msgpack array
[1, `Exports`]. A secondary site copies it, so that file handles stay valid after a site failover.
"""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_network

from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.gateways import GATEWAYS_LEVEL, Export, Exports
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.formats import Format
from cfs.fs.root.access.volumes import number_at
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.paths import Paths, is_directory
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.net.ports import Entropy

EXPORTS_MAX = 1000
"""Maximum pairs of directory and network. Gateways fetch the table in one message."""
PATH_BYTES_MAX = 1024
"""The longest path in the MOUNT protocol."""
HANDLE_KEY_BYTES = 32
_FORMAT = Format(
    "the table of NFS exports", "running gateways keep their copy", levels=(GATEWAYS_LEVEL,)
)
EXPORTS = StoredTable("nfs", Exports, _FORMAT, feature="NFS")


class NfsCommands:
    """Handles the export commands on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        vault: Vault,
        paths: Paths,
        entropy: Entropy,
        require_gateway: Callable[[str], None],
    ) -> None:
        """`require_gateway` raises Refused if a protocol's gateways cannot serve volumes."""
        self._replica = replica
        self._require_gateway = require_gateway
        self._exports = Stored(EXPORTS, replica, vault)
        self._paths = paths
        self._entropy = entropy
        self.table: Table = {
            admin.NfsExportAdd: self._add,
            admin.NfsExportRemove: self._remove,
            admin.NfsExportList: self._list,
        }

    async def _add(self, request: admin.NfsExportAdd, _by: str) -> admin.NfsExports:
        path, networks = _normal_path(request.path), _normal_networks(request.networks)
        if not networks:
            raise Malformed("an export needs a client network, such as 192.0.2.0/24")
        volume = number_at(await self._replica.read(), path)
        ino = await self._paths.resolve(path)
        if not is_directory(await self._paths.attributes(ino)):
            raise Refused(f"{path} is not a directory: export the directory that contains it")
        added = tuple(
            Export(
                path=path,
                ino=ino,
                network=network,
                read_only=request.read_only,
                squash=request.squash,
                insecure_ports=request.insecure_ports,
                volume=volume,
            )
            for network in networks
        )
        async with self._exports.locked() as table:
            if set(added) <= set(table.exports):
                return admin.NfsExports(exports=added)
            if number_at(self._replica.state, path) != volume:
                raise Refused(f"the volume of {path} was replaced meanwhile: try again")
            if volume and not any(export.volume for export in table.exports):
                self._require_gateway("nfs")
            kept = tuple(
                replace(e, ino=ino) if e.path == path else e
                for e in table.exports
                if e.path != path or e.network not in networks
            )
            if len(kept) + len(added) > EXPORTS_MAX:
                raise Refused(f"the limit of {EXPORTS_MAX} exports is reached; remove some")
            await self._exports.put(self._with_keys(replace(table, exports=kept + added)))
        return admin.NfsExports(exports=added, changed=True)

    def _with_keys(self, table: Exports) -> Exports:
        """Create the keys that a table's exports need to sign their handles."""
        if not table.handle_key:
            table = replace(table, handle_key=self._entropy.random_bytes(HANDLE_KEY_BYTES))
        if not table.volumes_key and any(export.volume for export in table.exports):
            table = replace(table, volumes_key=self._entropy.random_bytes(HANDLE_KEY_BYTES))
        return table

    async def _remove(self, request: admin.NfsExportRemove, _by: str) -> admin.NfsExports:
        path, networks = _normal_path(request.path), _normal_networks(request.networks)
        async with self._exports.locked() as table:
            of_path = {e.network: e for e in table.exports if e.path == path}
            missing = [network for network in networks if network not in of_path]
            if missing or not of_path:
                to = f" to {missing[0]}" if missing else ""
                raise NotFound(f"{path} is not exported{to}; see 'cfs nfs export list'")
            removed = tuple(of_path[network] for network in networks or of_path)
            kept = tuple(e for e in table.exports if e not in removed)
            await self._exports.put(replace(table, exports=kept))
        return admin.NfsExports(exports=removed, changed=True)

    async def _list(self, _request: admin.NfsExportList, _by: str) -> admin.NfsExports:
        exports = self._exports.get().exports
        return admin.NfsExports(exports=tuple(sorted(exports, key=lambda e: (e.path, e.network))))


def _normal_path(path: str) -> str:
    if not path.startswith("/") or len(path.encode()) > PATH_BYTES_MAX:
        raise Malformed(f"an export path starts with / and has at most {PATH_BYTES_MAX} bytes")
    return "/" + "/".join(name for name in path.split("/") if name not in {"", "."})


def _normal_networks(networks: tuple[str, ...]) -> list[str]:
    try:
        return list(dict.fromkeys(str(ip_network(network)) for network in networks))
    except ValueError as error:
        raise Malformed(f"{error}; write an address or a network such as 192.0.2.0/24") from None
