"""Updates the access tables of a restored root group from the storage nodes' copies.

A backup lacks the later placement of data and the rights that were withdrawn since. Every storage
node keeps the newest cluster map and a copy of the access tables. They may be stopped during `cfs
admin restore`, so the restored node asks them at its first start (`first_start`), before it serves
anyone and before its own map replaces theirs. `--map-from` reads the files of one node.

Withdrawals are known to be complete only if a storage node has stayed up since the old cluster last
answered it. Otherwise the restore leaves a review (`cfs.core.root.restore_review`).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.last_state import Position
from cfs.core.errors import Corrupt, NotFound
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME
from cfs.core.kv import Writer
from cfs.core.levels import Newer
from cfs.core.root import records, restore_review, volumes
from cfs.core.root.restore_review import Review
from cfs.fs.disk.whole import RealStateFile
from cfs.fs.membership.directory import BEFORE_RESTORE, NodeDirectory
from cfs.fs.root.access import rights
from cfs.fs.root.access.copies import AccessCopy, open_copy
from cfs.fs.root.provisioning.grants import GRANTS
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.store.last_state import ACCESS_FILE, decode_file


class Source(NamedTuple):
    """The map and the access tables of one storage node."""

    map: ClusterMap
    access: bytes
    """The contents of its file of access tables; empty if it has none."""
    has_stayed_up: bool = False


def read_source(directory: Path) -> Source:
    """Read the files of a storage node, or a copy of them. Raises NotFound, Corrupt."""
    newer = NodeDirectory(directory).load_map() if directory.is_dir() else None
    if newer is None:
        raise NotFound(f"{directory}/map does not exist: copy it from a storage node")
    home = directory.parent if directory.name == BEFORE_RESTORE else directory
    return Source(newer, RealStateFile(home / ACCESS_FILE).read() or b"")


def adopt_access(
    state: Writer, vault: Vault, sources: Sequence[Source], backup: Position, now_ms: int
) -> Review | None:
    """Replace the backup's access tables with the newest copy; return the review, if one is due.

    The caller has adopted the revocations in the map.
    """
    restore_review.request_policies(state, now_ms)
    copies = [(copy, source) for source in sources if (copy := _copy_of(source, vault))]
    newest = max((copy for copy, _ in copies), key=lambda copy: copy.position, default=None)
    if newest is not None and newest.position > backup:
        _store(state, vault, newest)
    if not sources:
        reason = "no storage node was asked"
    elif newest is None:
        reason = "no storage node has access tables that this master key opens"
    elif not any(source.has_stayed_up for copy, source in copies if copy == newest):
        reason = "the storage nodes know only the withdrawals from before they were stopped"
    elif any(source.map.held for source in sources):
        reason = "the storage nodes have their access tables from an earlier restore"
    else:
        return None
    names = [*rights.of_protocols(vault, state), *rights.of_cluster(vault, state, now_ms)]
    review = Review.of(reason, names)
    if not review.count:
        return None
    restore_review.begin(state, review, now_ms)
    return review


def _copy_of(source: Source, vault: Vault) -> AccessCopy | None:
    try:
        return open_copy(vault, decode_file(source.access)[1])
    except (Corrupt, Newer):
        return None


def _store(state: Writer, vault: Vault, copy: AccessCopy) -> None:
    """Store a copy's tables, without what refers to volumes and provisioners that came later."""
    known = {DEFAULT_VOLUME, *(volume.number for volume in volumes.read_all(state))}
    for certificate in copy.certificates:
        key = records.long_key(records.CERTIFICATE_PREFIX, certificate.serial)
        if state.get(key) is None and certificate.scope.volume in {*known, ALL_VOLUMES}:
            records.put_certificate(state, certificate)
    tables = {each.table.name: each.table for each in rights.ALL}
    for name, secret in copy.secrets.items():
        packed = secret
        if table := tables.get(name):
            packed = table.encode(rights.within_volumes(table, table.decode(secret), known))
        elif name == GRANTS.name:  # a later one's claims are gone
            names = {grant.name for grant in GRANTS.read(vault, state)}
            packed = GRANTS.encode(
                [
                    replace(grant, volumes={v: n for v, n in grant.volumes.items() if n in known})
                    for grant in GRANTS.decode(secret)
                    if grant.name in names
                ]
            )
        records.put_secret(state, name, vault.wrap_named(name, packed))
