"""Reads what the stored data is known to lack, apart from the fragments of absent nodes.

The sources are the open findings, and the record of data that still has an earlier profile.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

import msgspec

from cfs.core.api.store import StoreStat
from cfs.core.kv import Reader
from cfs.core.root import findings, nodes
from cfs.core.root.findings import FindingRecord, FindingState


class Shortfalls(msgspec.Struct, frozen=True, kw_only=True):
    """The known losses, damaged fragments and weaker encodings of a cluster."""

    lost: frozenset[bytes] = frozenset()
    """The segments that cannot be read, unless an administrator has accepted their loss."""
    accepted: frozenset[bytes] = frozenset()
    has_unlisted: bool = False
    """Whether more segments are lost than the findings can list."""
    is_storage_at_fault: bool = False
    """Whether some of these losses cannot be a tenant's own work; see `findings.IN_VOLUME`."""
    damaged: Mapping[bytes, frozenset[int]] = {}
    """For each of the other segments, the nodes whose fragment of it has an open finding."""
    faults: Mapping[bytes, frozenset[tuple[int, int]]] = {}
    """The same fragments as (node, index), because a node can have several."""
    unplaced: frozenset[tuple[bytes, int, int]] = frozenset()
    """Those, as (segment, node, index), that are not known to be on a working disk."""
    parities: Mapping[int, int] = {}
    """The lowest parity of the earlier profiles that data may still have, by storage class."""
    widths: Mapping[int, tuple[int, int]] = {}
    """The positions that hold such data, in the groups unchanged since an epoch, if known."""


NONE = Shortfalls()


def read_shortfalls(
    kv: Reader, stores: Mapping[int, StoreStat | None] = MappingProxyType({})
) -> Shortfalls:
    """Read the shortfalls from the state of the root group, and the nodes' last statistics."""
    stored = findings.read_findings(kv)
    unresolved = [f for f in stored if f.state == FindingState.OPEN]
    lost = {f.segment for f in unresolved if f.kind == findings.LOSS}
    accepted = {
        f.segment for f in stored if (f.kind, f.state) == (findings.LOSS, FindingState.ACCEPTED)
    }
    given_up = lost | accepted
    faults: dict[bytes, frozenset[tuple[int, int]]] = {}
    unplaced: set[tuple[bytes, int, int]] = set()
    for finding in unresolved:
        segment = finding.segment
        if (node := findings.holder_of(finding)) and segment not in given_up:
            faults[segment] = faults.get(segment, frozenset()) | {(node, finding.index)}
            if (store := stores.get(node)) and not _is_on_working_disk(finding, store):
                unplaced.add((segment, node, finding.index))
    return Shortfalls(
        lost=frozenset(lost - {b""}),
        accepted=frozenset(accepted),
        has_unlisted=b"" in lost,
        is_storage_at_fault=any(
            f.kind == findings.LOSS and f.where != findings.IN_VOLUME for f in unresolved
        ),
        damaged={name: frozenset(node for node, _ in found) for name, found in faults.items()},
        faults=faults,
        unplaced=frozenset(unplaced),
        widths=nodes.earlier_widths(kv),
        parities=nodes.earlier_parities(kv),
    )


def _is_on_working_disk(finding: FindingRecord, store: StoreStat) -> bool:
    """Return whether a finding names a working disk. That of a missing fragment names none.

    A finding from before the node's last loss may be about a replaced disk with the same path.
    """
    return finding.seen_ms > store.lost_ms and any(
        finding.where.endswith(f" {disk.name}") or f" on {disk.name}: " in finding.detail
        for disk in store.disks
        if disk.usable and not disk.hung
    )
